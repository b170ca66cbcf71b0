"""`config set`, `config reset` and `bookies readonly` change running bookies through the HTTP API."""

import json

import pytest

from bookkeeper.administration import bookie_api
from bookkeeper.autorecovery.daemon import AutoRecovery
from bookkeeper.metadata import open_driver
from tests.support.cli import command, findings
from tests.support.monitored import fetch
from tests.support.waiting import until

from .test_security import https, pki

__all__ = ["https", "pki"]

ADMIN, READER = "a" * 16, "r" * 16


@pytest.fixture
async def uri(monitored, tmp_path):
    driver = open_driver(uri := f"sqlite://{tmp_path}/meta.db", monitored.runtime)
    await driver.open(create=True)
    await driver.admin.init_new_cluster()
    await driver.close()
    return uri


async def test_all_bookies_accept_a_change_or_none_makes_it(monitored, uri, monkeypatch):
    paces, reconfigure = [], AutoRecovery.reconfigure
    monkeypatch.setattr(AutoRecovery, "reconfigure", lambda *args: (paces.append(args[0].pace), reconfigure(*args)))
    b1 = await monitored.bookie("b1", metadataServiceUri=uri, autoRecoveryDaemonEnabled=True)
    b2 = await monitored.bookie("b2", metadataServiceUri=uri, minorCompactionThreshold=0.6)
    everywhere = ("--all", "--uri", uri)
    refused = await command("config", "set", "gcWaitTime=5000", "majorCompactionThreshold=0.5", *everywhere, code=1)
    assert "b2: minorCompactionThreshold must be below" in refused.stderr
    assert "only change with a restart" in (await command("config", "set", "bookiePort=1", *everywhere, code=1)).stderr
    await command("config", "set", "gcWaitTime=5000", "--dry-run", *everywhere)
    assert b1.bookie.settings.changed == b2.bookie.settings.changed == {}

    assert "a restart undoes" in (await command("config", "set", "replicationRateByBytes=5000", *everywhere)).stderr
    await until(lambda: paces and paces[-1]._bytes.rate == 5000, "repair is throttled")
    assert (await b2.metric("settings_changed"), await b2.metric("settings_changes_refused_total")) == ([1], [2])
    assert (await fetch(f"{b1.url}{bookie_api.SETTINGS}")).json["replicationRateByBytes"] == "5000"

    async def reported():
        return "=5000 on b1, b2" in (await findings(uri)).get("settings-changed", {}).get("what", "")

    await until(reported, "doctor reports the change", pause=0.3)
    done = await command("config", "reset", "replicationRateByBytes", "-b", "b1", "--json", "--uri", uri)
    change = {"before": "5000", "after": "-1", "at_start": "-1"}
    assert json.loads(done.stdout)["changes"] == {"b1": {"replicationRateByBytes": change}}


async def test_a_change_needs_the_admin_role(monitored, uri, https, tmp_path):
    admin, reader = monitored.token_file(ADMIN), monitored.token_file(READER)
    tokens = {"httpServerAdminTokenPath": admin, "httpServerReadOnlyTokenPath": reader}
    node = await monitored.bookie("b1", metadataServiceUri=uri, **https, **tokens)
    conf = tmp_path / "bk.conf"
    for path, code in (("", 1), (reader, 1), (admin, 0)):
        settings = {**https, "metadataServiceUri": uri, "httpServerAdminTokenPath": path}
        conf.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        done = await command("config", "set", "gcWaitTime=5000", "-b", "b1", "--conf", conf, code=code)
        assert ("httpServerAdminTokenPath" in done.stderr, bool(node.bookie.settings.changed)) == (code, not code)
    await command("bookies", "readonly", "b1", "--conf", conf)
    assert node.bookie.state.read_only
    await command("bookies", "readonly", "b1", "--off", "--conf", conf)
    assert not node.bookie.state.read_only


async def test_a_bookie_that_cannot_be_reached_is_explained(monitored, uri, monkeypatch):
    b1 = await monitored.bookie("b1", metadataServiceUri=uri)
    await monitored.bookie("b2", metadataServiceUri=uri, httpServerEnabled=False)
    change = ("config", "set", "gcWaitTime=5000", "--uri", uri)
    assert "httpServerEnabled=true" in (await command(*change, "--all", code=1)).stderr
    assert "not a running bookie" in (await command(*change, "-b", "b3", code=1)).stderr
    await command(*change, code=2)
    await command(*change, "gcWaitTime", "--all", code=2)
    endpoint = bookie_api.BookieApi._endpoint
    monkeypatch.setattr(bookie_api.BookieApi, "_endpoint", lambda api, _: endpoint(api, "b1"))
    assert "this is bookie b1, not b2" in (await command(*change, "--all", code=1)).stderr
    assert not b1.bookie.settings.changed
