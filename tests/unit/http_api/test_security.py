"""Tokens, roles and TLS of the HTTP API (SEC-40, SEC-44)."""

import asyncio
import logging
import ssl
from contextlib import AsyncExitStack, nullcontext
from http.client import HTTPException
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from bookkeeper.bookie.host.identity import registration
from bookkeeper.config import ServerConfiguration
from bookkeeper.doctor.checks import run_checks
from bookkeeper.doctor.findings import Severity
from bookkeeper.doctor.snapshot import Snapshot
from bookkeeper.errors import ConfigurationError
from bookkeeper.http_api.service import _api
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.web import auth
from bookkeeper.web.security import secured_server
from tests.support.certificates import Pki
from tests.support.monitored import ONE_COPY, fetch, view
from tests.support.waiting import until

ADMIN, READER = "admin-0123456789abcdef", "reader-0123456789abcdef"
PROBES = {"/heartbeat", "/api/v1/bookie/is_ready", "/api/v1/bookie/state", "/api/v1/autorecovery/is_ready"}


@pytest.fixture
def tokens(monitored):
    return {
        "httpServerAdminTokenPath": monitored.token_file(ADMIN),
        "httpServerReadOnlyTokenPath": monitored.token_file("\ufeff# dashboards\r", "", f" {READER} \r"),
    }


@pytest.fixture
def pki(tmp_path):
    return Pki(tmp_path / "pki")


@pytest.fixture
def https(pki):
    issued = pki.issue("server")
    return {
        "httpServerTlsEnable": True,
        "httpServerKeyStorePath": issued.pkcs12,
        "httpServerKeyStorePassword": issued.password,
        "httpServerTrustStorePath": pki.ca,
    }


def trusting(pki, identity=None):
    context = ssl.create_default_context(cafile=pki.ca)
    if identity:
        context.load_cert_chain(identity.combined)
    return context


def server_for(settings, host="127.0.0.1"):
    return secured_server(RealRuntime(), ServerConfiguration.from_mapping(settings), host, {})


async def test_every_route_except_probes_needs_a_token_and_changes_need_an_admin(monitored, tokens, caplog):
    caplog.set_level(logging.DEBUG)
    node = await monitored.bookie("b1", **tokens)
    paths = set(_api(MagicMock(), ServerConfiguration(), MagicMock(), MagicMock(), AsyncExitStack()))
    assert {path for path in paths if (await fetch(node.url + path)).status != 401} == PROBES
    refused = {path for path in paths if (await fetch(node.url + path, token=READER)).status in (401, 403)}
    assert refused == {"/api/v1/bookie/sanity"}
    for path in paths:
        for method in ("PUT", "POST", "DELETE"):
            assert (await fetch(node.url + path, method)).status == 401
            assert (await fetch(node.url + path, method, token=READER)).status == 403
    for wrong in (ADMIN[:-1], ADMIN + "x", "é" * 20, " ", "# dashboards"):
        assert (await fetch(f"{node.url}/metrics", token=wrong)).status == 401

    async with (await monitored.client()).create_ledger(**ONE_COPY) as ledger:
        pass
    api = f"{node.url}/api/v1/ledger"
    for token, afterwards in ((READER, 200), (ADMIN, 404)):
        await fetch(f"{api}/delete?ledger_id={ledger.id}", "DELETE", token=token)
        assert (await fetch(f"{api}/metadata?ledger_id={ledger.id}", token=READER)).status == afterwards
    assert "0123456789abcdef" not in caplog.text


async def test_tokens_are_rotated_and_revoked_without_a_restart(monitored, monkeypatch):
    monkeypatch.setattr(auth, "RELOAD_SECONDS", 0)
    old, new = "o" * 16, "n" * 16
    path = Path(monitored.token_file(old))
    node = await monitored.bookie("b1", httpServerAdminTokenPath=str(path))
    for valid in ([old, new], [], [new]):
        path.write_text("\n".join(valid))
        assert [t for t in (None, old, new) if (await fetch(f"{node.url}/metrics", token=t)).status == 200] == valid
    path.unlink()
    assert (await fetch(f"{node.url}/metrics", token=new)).status == 401


@pytest.mark.parametrize(
    ("content", "message"),
    [(None, "cannot read"), (b"# none", "no token"), (b"\ns3cret", "line 2"), (ADMIN.encode("utf-16"), "ASCII")],
)
def test_an_invalid_token_file_is_refused_at_startup(tmp_path, content, message):
    if content is not None:
        (tmp_path / "tokens").write_bytes(content)
    with pytest.raises(ConfigurationError, match=f"httpServerAdminTokenPath.*{message}") as caught:
        server_for({"httpServerAdminTokenPath": str(tmp_path / "tokens")})
    assert "s3cret" not in str(caught.value)


def test_incomplete_tls_settings_are_refused(https):
    for key in ("httpServerKeyStorePath", "httpServerTrustStorePath"):
        with pytest.raises(ConfigurationError, match=key):
            server_for({**https, key: ""})
    with pytest.raises(ConfigurationError, match="password"):
        server_for({**https, "httpServerKeyStorePassword": "wrong"})


async def test_https_needs_a_trusted_client_certificate_except_for_probes(monitored, https, pki, tmp_path):
    node = await monitored.bookie("b1", **https)
    url = f"{node.url}/api/v1/config/server_config"
    assert (await fetch(f"{node.url}/api/v1/bookie/is_ready", tls=trusting(pki))).text == "OK"
    assert (await fetch(url, tls=trusting(pki))).status == 403
    for identity in (pki.issue("old", expired=True), Pki(tmp_path / "other").issue("stranger")):
        with pytest.raises(OSError):
            await fetch(url, tls=trusting(pki, identity))
    with pytest.raises((OSError, HTTPException)):
        await fetch(url.replace("https", "http"))
    response = await fetch(url, tls=trusting(pki, pki.issue("client")))
    assert response.json["httpServerKeyStorePassword"] == "(hidden)"


async def test_https_with_pem_files_and_tokens_only(monitored, tokens, pki):
    issued = pki.issue("server")
    files = {"httpServerKeyStorePath": issued.key, "httpServerCertificatePath": issued.certificate}
    node = await monitored.bookie(
        "b1", httpServerTlsEnable=True, httpServerTlsClientAuthentication=False, **files, **tokens
    )
    assert (await fetch(f"{node.url}/metrics", tls=trusting(pki))).status == 401
    assert (await fetch(f"{node.url}/metrics", tls=trusting(pki), token=READER)).status == 200


async def test_an_unfinished_handshake_expires(https):
    server = server_for(https)
    await server.start("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    try:
        await until(lambda: server.look() or reader.at_eof())
        await until(lambda: not server._connections)
    finally:
        writer.close()
        await server.close()


async def test_the_console_is_secured_like_the_api_and_scrapes_with_credentials(monitored, https, tokens, pki):
    await monitored.bookie("b1", **https, **tokens)
    await monitored.bookie("b2", **tokens)
    await monitored.bookie("b3", **https, httpServerAdminTokenPath=tokens["httpServerAdminTokenPath"])
    await monitored.bookie("b4", **https | {"httpServerKeyStorePath": pki.issue("b4", hosts=["b4.invalid"]).pkcs12})
    url, tls = await monitored.console(**https, **tokens), trusting(pki, pki.issue("client"))
    for name in ("cluster", "bookies", "ledgers", "ledger", "streams", "stream"):
        assert (await fetch(f"{url}api/{name}", tls=tls)).status == 401
        assert (await fetch(f"{url}api/{name}", tls=trusting(pki), token=READER)).status == 403
        assert (await fetch(f"{url}api/{name}", "DELETE", tls=tls, token=ADMIN)).status == 405

    def scraped(data):
        return data["bookies"][0]["traffic"] and "no response within" not in str(data)

    data = await view(f"{url}api/bookies", scraped, tls=tls, token=READER)
    _, plaintext, admin_only, misnamed = (bookie["metrics_error"] for bookie in data["bookies"])
    assert plaintext.startswith("https://")
    assert "401; set httpServerReadOnlyTokenPath" in admin_only
    assert "host name verification failed" in misnamed


async def test_another_site_cannot_start_the_sanity_test(monitored):
    url = f"{(await monitored.bookie('b1')).url}/api/v1/bookie/sanity"
    for headers in ({"Sec-Fetch-Site": "cross-site"}, {"Referer": "http://other.invalid/page"}):
        assert (await fetch(url, headers=headers)).status == 403
    assert (await fetch(url, headers={"Sec-Fetch-Site": "none"})).json["passed"]


async def test_an_exposed_api_needs_the_risk_accepted_and_doctor_still_reports_it(tokens, https):
    for host, settings, exposed in (
        ("0.0.0.0", {}, True),
        ("0.0.0.0", {**https, "httpServerTlsClientAuthentication": False}, True),
        ("0.0.0.0", tokens, False),
        ("0.0.0.0", https, False),
        ("127.0.0.1", {}, False),
    ):
        with pytest.raises(ConfigurationError, match="without authentication") if exposed else nullcontext():
            server_for(settings, host)  # not started
        server_for(settings | {"allowUnauthenticatedAccess": True}, host)
        config = ServerConfiguration.from_mapping({"httpServerEnabled": True, "httpServerHost": host, **settings})
        found = run_checks(Snapshot(services={"b1": registration(config, "b1.invalid", 3181, "DbLedgerStorage")}))
        assert (("http-unauthenticated", Severity.WARNING) in [(f.name, f.severity) for f in found]) == exposed
