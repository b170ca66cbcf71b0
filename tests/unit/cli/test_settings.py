"""Every command loads its settings from the same sources, in the same order."""

import importlib.util
import io
import os

import pytest
from typer.testing import CliRunner

from bookkeeper.cli.app import app
from bookkeeper.cli.reference import all_commands
from bookkeeper.cli.settings import ClusterOptions, Sources
from bookkeeper.metadata import drivers
from bookkeeper.runtime.ports import free_port

COMMANDS = {path: command for path, command in all_commands().items() if not hasattr(command, "commands")}
NO_SETTINGS = {
    "version",
    "metadata verify",
    "tier recover",
    "localbookie",
    "demo",
    "demo-heal",
    "demo-site",
    "spark demo",
    "spark demo-pipeline",
}
"""These use no cluster, or create their own."""
NO_SETTINGS |= {path for path in COMMANDS if path.startswith(("cluster ", "profile "))}  # a join file connects these
NO_SETTINGS |= {"prepare-container"}
FILES_ONLY = {
    f"shell {verb}"
    for verb in (
        "readjournal",
        "lastmark",
        "readlog",
        "readlogmetadata",
        "ledger",
        "listfilesondisc",
        "check-db-ledgers-index",
    )
}
SPARK_FIRST = {"spark export-stream", "spark ingest", "spark mend", "spark rebuild"}
"""These start Spark before they connect."""

ARGUMENTS = {
    "acl add": "--principal User:u --operation Read --topic t",
    "acl remove": "--principal User:u",
    "bookies assign": "b:1 --group g",
    "bookies readonly": "b:1",
    "node": f"--dir node --status-address 127.0.0.1:{free_port()} --set diskUsageThreshold=0.999",
    "config set": "gcWaitTime=5 --all",
    "config reset": "gcWaitTime --all",
    "shell listbookies": "-a",
    "shell cookie_create": "b:1 -cf cookie",
    "shell cookie_update": "b:1 -cf cookie",
    "shell updateledgers": "-b ip",
    "shell updatecookie": "-l",
    "shell lostbookierecoverydelay": "-g",
    "shell forceauditchecks": "-calc",
    "stream policy": "s",
    "topic alter": "t --partitions 2",
    "stream truncate": "s 1/0/0",
    "spark offload": "archive s -N distributedlog-memory://file/streams",
    "spark export-stream": "out s -N distributedlog-memory://file/streams",
    "spark to-table": "s table -N distributedlog-memory://file/streams",
    "spark ingest": "in s --checkpoint c -N distributedlog-memory://file/streams",
}


@pytest.fixture(autouse=True)
def conf(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("BK_", "BOOKIE_", "BOOKKEEPER_"))]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("bookkeeper.cli.node.log_to_stderr", lambda level, style: None)
    (tmp_path / "l/current").mkdir(parents=True)
    (tmp_path / "cookie").write_text('4\nbookieHost: "b:1"\njournalDir: "j"\nledgerDirs: "1\\tl"\n')
    path = tmp_path / "bk.conf"
    path.write_text(
        "metadataServiceUri=memory://file\nzkAuth=digest:user:secret\nlisteningInterface=lo\nallowLoopback=true\n"
        f"journalDirectories={tmp_path}/j\nledgerDirectories={tmp_path}/l\n"
    )
    return path


def run(path, *more):
    """Run a command with a value for each required parameter; return its exit code."""
    words = []
    for param in COMMANDS[path].params:
        if param.required:
            words += ["1"] if param.param_type_name == "argument" else [param.opts[0], "1"]
    words = ARGUMENTS[path].split() if path in ARGUMENTS else words
    if path.startswith("spark") and not importlib.util.find_spec("pyspark"):
        pytest.skip("needs the spark extra")
    return COMMANDS[path].main([*words, *more], standalone_mode=False)


@pytest.mark.parametrize("path", sorted(COMMANDS.keys() - NO_SETTINGS))
def test_every_command_reads_bookie_conf(path, conf, monkeypatch, capsys):
    conf.write_text(conf.read_text() + "zkTimeout=soon\n")
    monkeypatch.setenv("BOOKIE_CONF", str(conf))
    monkeypatch.setattr("bookkeeper.cli.server.log_to_stderr", lambda level, style: None)
    assert run(path) in (1, 2)
    assert f"{conf}: zkTimeout" in capsys.readouterr().err


class Connected(BaseException):
    """Ends a command, past its retries, when it opens the metadata store."""


@pytest.mark.parametrize("path", sorted(COMMANDS.keys() - NO_SETTINGS - FILES_ONLY - SPARK_FIRST))
def test_every_command_connects_to_the_typed_cluster_with_its_credentials(path, conf, monkeypatch):
    seen = []
    if path == "metadata restore":
        for step in ("shell initnewcluster", "metadata backup"):
            assert not run(step, "--uri", f"sqlite://{conf.parent}/meta.db")

    def driver(uri, runtime, settings):
        seen.append((str(uri), settings.get("zkAuth"), settings.get("zkEnableSecurity")))
        raise Connected

    monkeypatch.setitem(drivers._DRIVERS, "memory", driver)
    monkeypatch.setattr("bookkeeper.cli.server.log_to_stderr", lambda level, style: None)
    monkeypatch.setattr("bookkeeper.cli.server._listen_to_signals", lambda stop: None)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"y\n")))
    monkeypatch.setenv("BOOKKEEPER_URI", "memory://variable")
    monkeypatch.setenv("BOOKIE_CONF", "missing.conf")
    monkeypatch.setenv("BK_zkEnableSecurity", "true")
    if path == "shell activeledgers":
        (conf.parent / "l/current/1.log").touch()
    if path == "node":  # which refuses a single bookie's directories
        (conf.parent / "l/current").rmdir()
    with pytest.raises(Connected):
        run(path, "--bookie-conf" if path.startswith("spark") else "--conf", str(conf))
    assert seen == [("memory://file", "digest:user:secret", True)]


def test_order_of_address_sources(conf, monkeypatch):
    monkeypatch.setenv("BOOKIE_CONF", str(conf))
    assert ClusterOptions().address() == "memory://file"
    monkeypatch.setenv("BK_metadataServiceUri", "memory://key")
    assert ClusterOptions().address() == "memory://key"
    monkeypatch.setenv("BOOKKEEPER_URI", "memory://variable")
    assert ClusterOptions().address() == "memory://variable"
    assert Sources(None, 1).load().metadataServiceUri == "memory://key"
    assert ClusterOptions("memory://typed", conf).target() == "memory://typed"


def test_credentials_survive_a_typed_uri_and_an_empty_variable(conf, monkeypatch):
    monkeypatch.setenv("BK_zkAuth", "")
    cluster = ClusterOptions("memory://typed", conf)
    assert cluster.client_settings().zkAuth == "digest:user:secret"
    assert cluster.client_values() == {"zkAuth": "digest:user:secret"}


@pytest.mark.parametrize(
    ("uri", "variables", "error"),
    [
        ("memory://x", {"BK_tlsProviderFactoryClass": "Tls"}, "is not supported"),
        ("", {"BOOKKEEPER_URI": "memory://x"}, "--uri is empty"),
    ],
)
def test_no_silent_fallback(uri, variables, error):
    done = CliRunner().invoke(app, ["ledger", "list", "--uri", uri], env=variables)
    assert (done.exit_code, error in done.stderr) == (2, True)
