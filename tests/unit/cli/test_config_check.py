"""`bookkeeper config check`."""

import asyncio
import json
import os
import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

import bookkeeper
from bookkeeper.bookie.file_names import FENCE_MARKER
from bookkeeper.bookie.host.validate import warn
from bookkeeper.cli.app import app
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import ConfigurationError
from bookkeeper.metadata.formats.cookie import Cookie, encode_cookie
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.settings import startup
from bookkeeper.settings.sources import NODE_HEADER, NODE_IGNORED
from tests.support.certificates import Pki
from tests.support.formats import set_format_level

BASE = "zkServers=127.0.0.1:1\njournalDirectory=j\nledgerDirectories=l\nbookieId=b1\nallowLoopback=true\n"
BASE += "advertisedAddress=127.0.0.1\n"
NO_STORE = "metadataServiceUri=sqlite:///missing/meta.db\n"
DB = "ledgerStorageClass=org.apache.bookkeeper.bookie.storage.ldb.DbLedgerStorage\n"


@pytest.fixture(autouse=True)
def directories(tmp_path, monkeypatch):
    """The directories of a bookie with DbLedgerStorage."""
    monkeypatch.chdir(tmp_path)
    cookie = encode_cookie(Cookie.build("b1", journal_dirs=["j"], ledger_dirs=["l"], index_dirs=None, instance_id="i"))
    for name in ("j/current/VERSION", "l/current/VERSION", "l/current/locations/CURRENT", "l/current/ledgers/CURRENT"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(cookie)


def check(text, *options):
    Path("bk.conf").write_text(text + "\n" + BASE)
    before = {path: path.stat().st_mtime_ns for path in Path().rglob("*")}
    result = CliRunner().invoke(app, ["config", "check", "--conf", "bk.conf", *options], catch_exceptions=False)
    assert {path: path.stat().st_mtime_ns for path in Path().rglob("*")} == before
    return result


def test_values_sources_and_unsupported_settings(monkeypatch):
    monkeypatch.setenv("PULSAR_PREFIX_zkTimeout", "0x1000")
    report = json.loads(check(DB + "serverNumIOThreads=4\nbookiePorts=1\nmaxLongPolls=9", "--json").stdout)
    assert report["settings"]["zkTimeout"] == {"value": "4096", "source": "PULSAR_PREFIX_zkTimeout"}
    assert report["settings"]["journalDirectories"] == {"value": "j", "source": "bk.conf, line 6"}
    assert (report["ignored"], report["ignored_by_java"]) == (["serverNumIOThreads"], ["maxLongPolls"])
    assert report["warnings"] == ["bk.conf, line 3: unknown setting bookiePorts is ignored; did you mean bookiePort?"]
    assert (report["engine_on_disk"], report["valid"], report["safe_for_java"]) == ("DbLedgerStorage", True, True)


@pytest.mark.parametrize(
    ("text", "obstacle"),
    [
        ("", DB.strip()),
        ("ledgerStorageClass=DbLedgerStorage", "full name"),
        ("\ufeff" + DB, "byte order mark"),
        (DB + "metadataServiceUri=sqlite:///absent/meta.db", "sqlite metadata store"),
        (DB + "metadataServiceUri=zk://127.0.0.1:1,127.0.0.1:2/ledgers", "first comma"),
        (DB + "zkAuth=digest:user:hunter2", "ignores the security settings zkAuth"),
        (DB + "journalFormatVersionToWrite=5", "with fileInfoFormatVersionToWrite=1"),
        (DB + "fileInfoFormatVersionToWrite=0", "journalFormatVersionToWrite=6 with"),
        (DB + "entryLogPerLedgerEnabled=true\nuseTransactionalCompaction=true", "together with useTransactional"),
        (DB + "skipListArenaChunkSize=1024", "below skipListArenaMaxAllocSize"),
    ],
)
def test_going_back_is_unsafe(text, obstacle):
    result = check(text, "--all")
    assert (result.exit_code, check(text, "--java").exit_code) == (0, 1)
    assert obstacle in result.stdout.partition("NOT safe")[2]
    assert "hunter2" not in result.output


def test_going_back_is_unsafe_without_an_index():
    for name in ("locations", "ledgers"):
        shutil.rmtree(f"l/current/{name}")
    Path("l/current/lastMark").write_bytes(bytes(24))
    assert "the index is missing" in check("").stdout.partition("NOT safe")[2]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("ledgerStorageClass=org.apache.bookkeeper.bookie.SortedLedgerStorage", "DbLedgerStorage"),
        ("permittedStartupUsers=somebody-else", "permittedStartupUsers"),
        ("httpServerEnabled=true\nhttpServerPort=3181", "both 3181"),
        ("bookieId=other", "other"),
        ("bookiePort=x", "line 1"),
        ("tlsKeyStore=bookie.key", "TLS is off"),
        ("tlsClientAuthentication=true", "TLS is off"),
        ("clientTrustStore=ca.pem", "TLS is off"),
        ("httpServerEnabled=true\nhttpServerKeyStorePath=http.p12", "HTTPS is off"),
        ("reppDnsResolverClass=com.example.Racks", "set autoRecoveryDaemonEnabled=false instead"),
        ("journalAlignmentSize=7", "512"),
        ("journalDirectories=bk.conf/j", "not a directory"),
        ("metadataServiceUri=metadata-store:oxia://127.0.0.1:1/x", "oxia"),
        ("autoRecoveryDaemonEnabled=true\nreppDnsResolverClass=com.example.Racks", "reppDnsResolverClass"),
    ],
)
def test_errors(text, cause):
    result = check(text, "--json")
    report = json.loads(result.stdout)
    assert (result.exit_code, report["valid"], report["safe_for_java"]) == (1, False, False)
    assert cause in report["errors"][0]


def test_packed_fences_must_be_unpacked_for_java():
    Path("j/current", FENCE_MARKER).touch()
    result = check(DB, "--java")
    assert (result.exit_code, check(DB).exit_code) == (1, 0)
    assert "bookkeeper disks unpack-fences" in result.stdout.partition("NOT safe")[2]


def test_the_wrong_working_directory_is_not_declared_safe(monkeypatch):
    monkeypatch.chdir("j")
    result = check(DB, "--java")
    assert (result.exit_code, check(DB).exit_code) == (1, 0)
    assert "no data found" in result.stdout


def test_a_misspelt_variable_is_in_the_report(monkeypatch):
    monkeypatch.setenv("BK_jurnalDirectories", "x")
    (warning,) = json.loads(check(DB, "--json").stdout)["warnings"]
    assert "did you mean BK_journalDirectories" in warning


def test_an_optional_include_with_an_inaccessible_working_directory(monkeypatch):
    def stat(path, real=os.stat, **options):
        if str(path) == "security.conf":
            raise PermissionError(13, "Permission denied")
        return real(path, **options)

    Path("j/more.conf").write_text("includeoptional=security.conf")
    monkeypatch.setattr(os, "stat", stat)
    assert check(DB + "include=j/more.conf").exit_code == 0
    assert "cannot read security.conf" in check(DB + "includeoptional=security.conf").stderr


def test_an_ignored_security_setting_fails_the_check():
    result = check(DB + "tlsRequierd=true")
    assert (result.exit_code, "write tlsRequired (bk.conf, line 2)" in result.stderr) == (1, True)
    assert not json.loads(check(DB + "ssl.client.auth=required", "--json").stdout)["valid"]
    result = check(DB + "broker.ssl.client.auth=required")
    assert (result.exit_code, "unknown setting" in result.output) == (0, False)


def test_a_variable_does_not_tell_java_the_engine(monkeypatch):
    monkeypatch.setenv("BK_ledgerStorageClass", DB.strip().partition("=")[2])
    result = check("", "--java")
    assert (result.exit_code, DB.strip() in result.stdout.partition("NOT safe")[2]) == (1, True)


def test_one_run_names_each_setting_that_a_file_from_java_lacks():
    java = DB + "advertisedAddress=192.0.2.1\nhttpServerEnabled=true\n"
    result = check(java, "--json")
    bookie, http = json.loads(result.stdout)["errors"]
    assert result.exit_code == 1
    assert all(word in bookie for word in ("the bookie", "certsDir", "allowUnauthenticatedAccess=true"))
    assert all(word in http for word in ("the HTTP API", "httpServerHost", "allowUnauthenticatedAccess=true"))
    assert check(java + "allowUnauthenticatedAccess=true", "--java").exit_code == 0


def test_without_rocksdb_only_a_bookie_on_loopback_starts(monkeypatch):
    monkeypatch.setattr(startup, "missing_rocksdb", lambda: "rocksdict is not installed")
    assert check(DB).exit_code == 0
    remote = check(DB + "advertisedAddress=192.0.2.1\nallowUnauthenticatedAccess=true")
    assert (remote.exit_code, "beyond loopback needs RocksDB" in remote.output) == (1, True)
    settings = ServerConfiguration(advertisedAddress="192.0.2.1", allowUnauthenticatedAccess=True)
    with pytest.raises(ConfigurationError, match="beyond loopback needs RocksDB"):
        asyncio.run(startup.checked_for_bookie(RealRuntime(), settings))


def test_each_changed_default_is_named_until_the_file_decides_it(tmp_path):
    tls = "".join(f"{key}={value}\n" for key, value in Pki(tmp_path).bookie_settings().items())
    text = DB + tls + "httpServerEnabled=true\n"
    decisions = {
        "listens only on 127.0.0.1": "listeningInterface=lo",
        "tlsRequired=false": "tlsRequired=false",
        "localScrubInterval=0": "localScrubInterval=0",
        "autoRecoveryDaemonEnabled=false": "autoRecoveryDaemonEnabled=false",
        "metadataBackupIntervalSec=0": "metadataBackupIntervalSec=0",
        "httpServerHost=127.0.0.1": "httpServerHost=127.0.0.1",
    }
    lines = [line for line in check(text).stdout.splitlines() if line.startswith("changed default: ")]
    assert all(part in line for part, line in zip(decisions, lines, strict=True))
    assert "changed default" not in check(text + "\n".join(decisions.values())).stdout
    assert "localScrubRateLimit=5000" in check(DB + "localScrubInterval=86400").stdout


def test_a_bookie_of_pulsar_neither_repairs_nor_backs_up_by_default():
    report = json.loads(check(DB + "metadataServiceUri=metadata-store:zk:127.0.0.1:1", "--json").stdout)
    assert report["valid"]
    assert not [text for text in report["changed_defaults"] if "autorecovery" in text or "backups" in text]


def test_a_brokers_file_is_checked_with_the_clusters_settings():
    Path("broker.properties").write_text("listeners=PLAINTEXT://:9092")
    result = check(NO_STORE, "--properties", "broker.properties")
    assert (result.exit_code, "allowUnauthenticatedAccess=true" in result.stderr) == (1, True)
    assert "bookkeeper acl list" in result.stdout
    result = check(f"{NO_STORE}allowUnauthenticatedAccess=true", "--properties", "broker.properties")
    assert (result.exit_code, "unknown whether it needs" in result.stdout) == (0, True)


@pytest.mark.parametrize("server", ["node", "broker"])
def test_a_node_or_broker_is_refused_until_the_clusters_upgrade(tmp_path, server):
    async def create_old_cluster():
        async with bookkeeper.connect_admin(uri, metadata_only=True) as admin:
            await admin.cluster.create()
        async with bookkeeper.connect(uri) as client:
            await set_format_level(client, 2)

    def run(*words):
        return CliRunner().invoke(app, [*words, "--conf", "node.conf"], catch_exceptions=False)

    uri = f"sqlite://{tmp_path}/meta.db"
    asyncio.run(create_old_cluster())
    Path("node.conf").write_text(f"{NODE_HEADER}\nmetadataServiceUri={uri}\n{DB}{BASE}")
    Path("broker.properties").write_text("listeners=PLAINTEXT://127.0.0.1:9092")
    words = ["config", "check", *(["--properties", "broker.properties"] if server == "broker" else [])]
    refused = run(*words)
    assert (refused.exit_code, "run `bookkeeper metadata upgrade`" in refused.stderr) == (1, True)
    assert f"The {server} would not start" in refused.stdout
    assert run("metadata", "upgrade", "--force").exit_code == 0
    accepted = run(*words)
    assert (accepted.exit_code, "metadata upgrade" in accepted.output) == (0, False)


def test_the_files_of_a_node_of_the_last_release_show_what_will_change():
    Path("conf").mkdir()
    Path("conf/broker.properties").write_text("listeners=PLAINTEXT://:9092")
    Path("conf/node.conf").write_text(f"{NODE_HEADER}\n{NODE_IGNORED}tlsRequried is ignored\n{NO_STORE}{DB}{BASE}")
    result = CliRunner().invoke(app, ["config", "check", "--conf", "conf/node.conf"], catch_exceptions=False)
    assert (result.exit_code, "The node would not start" in result.stdout) == (1, True)
    assert all(text in result.stderr for text in ("tlsRequried is ignored", "the broker's listener PLAINTEXT"))
    assert ("--status-address" in result.stdout, "autoRecoveryDaemonEnabled" in result.stdout) == (True, False)


def test_a_node_with_data_is_not_called_empty_and_is_judged_for_java_only_on_request():
    for root in ("j", "l"):
        Path(root, "instance-1").mkdir()
        Path(root, "current").rename(f"{root}/instance-1/current")
    Path("node.conf").write_text(f"{NODE_HEADER}\n{NO_STORE}{DB}{BASE}")
    words = ["config", "check", "--conf", "node.conf"]
    output = CliRunner().invoke(app, words, catch_exceptions=False).stdout
    assert output.endswith("The settings are valid.\n")
    assert "Engine on disk" not in output
    assert "Java is NOT safe" in CliRunner().invoke(app, [*words, "--java"], catch_exceptions=False).stdout


def test_unnamed_directories_fail_the_check():
    Path("bk.conf").write_text(BASE.replace("ledgerDirectories=l", ""))
    result = CliRunner().invoke(app, ["config", "check", "--conf", "bk.conf"], catch_exceptions=False)
    assert (result.exit_code, "keeps its data with ledgerDirectories=/tmp/bk-data" in result.stderr) == (1, True)


def test_a_default_directory_causes_a_warning(caplog):
    warn(ServerConfiguration(journalDirectories=["/tmp/chosen"]))
    (warning,) = caplog.messages
    assert warning.startswith("ledgerDirectories is /tmp/bk-data")
