"""No server starts open to other machines, or with a security setting that it would ignore. None of these listens."""

import pytest
from typer.testing import CliRunner

from bookkeeper.bookie.host.identity import identify
from bookkeeper.broker import BrokerConfiguration
from bookkeeper.broker.startup import check_ports, configure
from bookkeeper.cli.app import app
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import ConfigurationError
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.settings.startup import checked_for_bookie
from bookkeeper.testing import EmbeddedCluster
from tests.support.certificates import Pki
from tests.support.secured import SASL_BOOKIE, sasl_client

ADDRESS = "192.0.2.1"
"""Reserved for documentation. It is only ever advertised."""

ACCEPTED = {"allowUnauthenticatedAccess": "true"}
DIRECTORIES = "journalDirectories=journal\nledgerDirectories=ledgers\n"
LOOPBACK = "advertisedAddress=127.0.0.1\nallowLoopback=true\n"
NODE = "node", "--dir", "node", "--init"


@pytest.fixture
def refusal(tmp_path, monkeypatch):
    """Run a command with these settings, and return its error."""
    monkeypatch.chdir(tmp_path)
    for module in "server", "node", "broker", "metadata":
        monkeypatch.setattr(f"bookkeeper.cli.{module}.log_to_stderr", lambda *_: None)
    monkeypatch.setattr("bookkeeper.cli.console.log_warnings", lambda: None)

    def run(words, text):
        (tmp_path / "bk.conf").write_text(f"{text}\nmetadataServiceUri=sqlite://{tmp_path}/meta.db\n")
        result = CliRunner().invoke(app, [*words, "--conf", "bk.conf"], catch_exceptions=False)
        assert result.exit_code == (1 if words[0] in ("bookie", "autorecovery", "node") else 2), result.output
        assert not (tmp_path / "meta.db").exists()
        return result.stderr

    return run


@pytest.mark.parametrize(
    ("words", "text", "server"),
    [
        (["bookie"], f"{DIRECTORIES}advertisedAddress={ADDRESS}", "the bookie"),
        (["bookie", "--instances=2"], f"{DIRECTORIES}advertisedAddress={ADDRESS}", "the bookie"),
        (["bookie"], f"{DIRECTORIES}{LOOPBACK}httpServerEnabled=true\nhttpServerHost=0.0.0.0", "the HTTP API"),
        (["autorecovery"], f"advertisedAddress={ADDRESS}\nhttpServerEnabled=true", "the HTTP API"),
        (["autorecovery"], f"advertisedAddress={ADDRESS}\nstatsProviderClass=any", "the metrics server"),
        (["broker", "-X", "listeners=PLAINTEXT://:9092"], "", "the broker's listener PLAINTEXT"),
        (["console", "--host", "0.0.0.0"], "", "the console"),
        ([*NODE, "--status-address=0.0.0.0:9180"], "", "the node's metrics server"),
        ([*NODE, "--console", "--console-address=0.0.0.0:8090"], "", "the console"),
        ([*NODE, "--broker"], "broker.listeners=PLAINTEXT://:9092", "the broker's listener PLAINTEXT"),
        ([*NODE, "--broker"], "broker.metrics.address=0.0.0.0:9404", "the metrics server"),
        (NODE, "httpServerHost=0.0.0.0", "the HTTP API"),
        ([*NODE, "--address", ADDRESS], "", "the bookie"),
    ],
)
def test_an_open_server_is_refused_with_the_setting_that_accepts_the_risk(refusal, words, text, server):
    error = refusal(words, text)
    assert f"{server} would listen on all interfaces without authentication" in error
    assert "allowUnauthenticatedAccess=true" in error


@pytest.mark.parametrize(
    "words",
    [["bookie"], ["autorecovery"], ["broker"], ["console"], NODE, ["metadata", "backup", "backups", "--every=60"]],
)
def test_no_server_starts_with_a_misspelled_security_setting(refusal, words):
    assert "tlsRequried is ignored: write tlsRequired" in refusal(words, f"{DIRECTORIES}{LOOPBACK}tlsRequried=true")


def test_a_broker_refuses_a_secure_listener_that_an_earlier_line_defeats(refusal, tmp_path):
    (tmp_path / "broker.properties").write_text("listeners=PLAINTEXT://127.0.0.1:9092\nlisteners=SASL_SSL://:9093")
    assert "listeners is repeated" in refusal(["broker", "--properties", "broker.properties"], "")


@pytest.mark.parametrize("words", [["bookie"], ["bookie", "--instances=2"]])
def test_a_bookie_without_directories_is_refused_with_the_former_paths(refusal, words):
    assert "journalDirectories=/tmp/bk-txn and ledgerDirectories=/tmp/bk-data" in refusal(words, LOOPBACK)
    assert "keeps its data with ledgerDirectories=/tmp/bk-data" in refusal(words, f"{LOOPBACK}journalDirectory=j")


async def check_bookie(settings):
    config = ServerConfiguration.from_mapping({"advertisedAddress": ADDRESS} | settings)
    return await checked_for_bookie(RealRuntime(), config)


async def test_a_bookie_needs_credentials_from_every_client_or_the_accepted_risk(tmp_path):
    mutual = Pki(tmp_path).bookie_settings()
    sasl = sasl_client(tmp_path) | SASL_BOOKIE
    for protected in mutual, sasl, ACCEPTED:
        await check_bookie(protected)
    for key in "tlsRequired", "tlsClientAuthentication":
        with pytest.raises(ConfigurationError, match=f"without authentication.* set {key}=true"):
            await check_bookie(mutual | {key: "false"})
        await check_bookie(mutual | {key: "false"} | ACCEPTED)
    with pytest.raises(ConfigurationError, match="could not repair its data"):
        await check_bookie(sasl | {"clientAuthProviderFactoryClass": ""})


@pytest.mark.parametrize(("advertised", "bound"), [("127.0.0.2", "127.0.0.2"), ("localhost", "127.0.0.1")])
async def test_a_bookie_that_advertises_loopback_binds_it_on_every_port(advertised, bound):
    config = await check_bookie({"advertisedAddress": advertised, "allowLoopback": True, "httpServerEnabled": True})
    bookie = (await identify(RealRuntime(), config)).bind_host
    assert {bookie, config.httpServerHost, config.prometheusStatsHttpAddress} == {bound}


async def test_a_name_that_only_this_machine_maps_to_loopback_counts_as_reachable(monkeypatch):
    async def resolve(_network, _host):
        return "127.0.1.1"

    monkeypatch.setattr(type(RealRuntime().network), "resolve", resolve)
    with pytest.raises(ConfigurationError, match="the bookie would listen on all interfaces"):
        await check_bookie({"advertisedAddress": "host1", "allowLoopback": True})


def test_an_embedded_cluster_is_not_opened_by_its_settings():
    with pytest.raises(ConfigurationError, match="without authentication"):
        EmbeddedCluster(1, settings={"advertisedAddress": ADDRESS}).start()


AUTHORIZER = {"authorizer.class.name": "StandardAuthorizer"}
TLS = {"listeners": "SSL://:1", "ssl.keystore.location": "broker.pem"}


@pytest.mark.parametrize(
    ("values", "is_open"),
    [
        ({"listeners": "PLAINTEXT://localhost:1"}, False),
        ({"listeners": "SASL_PLAINTEXT://:1"}, False),
        ({"listeners": "SASL_PLAINTEXT://:1,PLAINTEXT://[::]:2"}, True),
        (TLS, True),
        (TLS | {"ssl.client.auth": "requested"}, True),
        (TLS | {"ssl.client.auth": "required"}, False),
        (TLS | AUTHORIZER, False),
        (TLS | AUTHORIZER | {"allow.everyone.if.no.acl.found": "true"}, True),
        (TLS | AUTHORIZER | {"super.users": "User:ANONYMOUS"}, True),
        ({"metrics.address": ":1"}, True),
    ],
)
def test_a_broker_takes_the_accepted_risk_from_either_file(values, is_open):
    def starts(own, settings):
        settings = ServerConfiguration.from_mapping(settings)
        try:
            check_ports(RealRuntime(), configure(values | own, settings), settings)
        except ConfigurationError as error:
            return "without authentication" not in str(error)
        return True

    assert starts({}, {}) != is_open
    assert starts({"allowUnauthenticatedAccess": "false"}, ACCEPTED) != is_open
    assert starts(ACCEPTED, {})
    assert starts({}, ACCEPTED)
    assert BrokerConfiguration.from_mapping(values | ACCEPTED).allow_unauthenticated_access
