"""Settings files, variables and start options of Java and Pulsar deployments."""

import json
import logging
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from bookkeeper.cli import server
from bookkeeper.cli.app import app
from bookkeeper.cli.java_arguments import translate
from bookkeeper.cli.logs import JsonFormatter, TextFormatter
from bookkeeper.cli.settings import Sources
from bookkeeper.config import parse_properties
from bookkeeper.errors import ConfigurationError
from bookkeeper.properties import Properties, escape, read_text
from tests.support.settings_files import ENVIRONMENT, FORMS, write


@pytest.fixture(autouse=True)
def environment(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(server, "log_to_stderr", lambda level, style: None)
    for name, value in ENVIRONMENT.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def started(monkeypatch):
    """The settings of the bookies that would have started."""
    configs = []

    async def serve(runtime, config, _settings_file):
        configs.append(config)
        return 0

    monkeypatch.setattr(server, "_serve", serve)
    return configs


def start(data, *options, command="bookie"):
    conf = write(Path.cwd(), b"metadataServiceUri=memory://x\n" + data)
    unnamed = [key for key in ("journalDirectories", "ledgerDirectories") if key[:-3].encode() not in data]
    environ = {f"BK_{key}": key for key in unnamed} | {"BK_allowUnauthenticatedAccess": "true"}
    return CliRunner().invoke(app, [command, "-c", str(conf), *options], env=environ)


@pytest.mark.parametrize(("data", "key", "value"), FORMS)
def test_forms(tmp_path, caplog, data, key, value):
    assert getattr(Sources(write(tmp_path, data)).load(), key) == value
    assert "unknown" not in caplog.text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "latin-1"])
def test_encodings(tmp_path, encoding):
    assert Sources(write(tmp_path, "ledgerDirectories=/\xe9\n".encode(encoding))).load().ledgerDirectories == ["/\xe9"]


def test_utf_16_is_refused(tmp_path):
    with pytest.raises(ConfigurationError, match="save it as UTF-8"):
        read_text(write(tmp_path, "ledgerDirectories=/a\n".encode("utf-16")))


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (b"ledgerDirectories=${env:UNSET_HERE}/a", "is not defined"),
        (b"ledgerDirectories=${date:yyyy}", "is not defined"),
        (b"ledgerDirectories=${env:TWO}", "one directory"),
        (b"ledgerDirectories=${ledgerDirectories}", "cycle"),
        (b"ledgerDirectories=/a\\,b", "reliably"),
        (b"ledgerDirectories=/a,\\", "continued line"),
        (b"ledgerDirectories=C:\\users", "hexadecimal"),
        (b"include=absent.inc", "No such file"),
        (b"include=bk.conf", "cycle"),
        (b"=value", "key is missing"),
        (b"bookiePort=10L", "integer"),
    ],
)
def test_refusals_name_file_and_line(started, line, cause):
    result = start(line)
    assert (result.exit_code, started) == (1, [])
    assert "bk.conf, line 2" in result.output
    assert cause in result.output


def test_existing_passwords_keep_their_meaning(started):
    start(rb"zkAuth=digest:u:a\u\\n,${b}")
    assert started[0].zkAuth == r"digest:u:a\u\\n,${b}"


def test_escape_round_trips():
    value = "/\xe9 \\u\U0001f600\n#x"
    assert escape(value).isascii()
    assert parse_properties(f"key={escape(value)}") == {"key": value}


def test_precedence_and_references_to_overridden_keys(started, monkeypatch):
    for name, value in {"BK_zkTimeout": "2", "PULSAR_PREFIX_zkTimeout": "1", "PULSAR_PREFIX_gcWaitTime": "3"}.items():
        monkeypatch.setenv(name, value)
    start(b"gcWaitTime=${undefined}\nbookiePort=1\nledgerDirectories=d${bookiePort}", "-p", "7")
    (config,) = started
    assert (config.zkTimeout, config.gcWaitTime, config.ledgerDirectories) == (2, 3, ["d7"])


def test_java_start_options(started):
    start(b"", "-z", "a:1,b:2", "-m", "/root", "-hp", "9", "-l", "x", "y", "-i", "u", "v", "-j", "j", "-r")
    (config,) = started
    assert (config.metadataServiceUri, config.httpServerPort) == ("zk://a:1;b:2/root", 9)
    assert (config.ledgerDirectories, config.indexDirectories) == (["x", "y"], ["u", "v"])
    assert (config.journalDirectories, config.forceReadOnlyBookie) == (["j"], True)


@pytest.mark.parametrize(
    ("java", "ours"),
    [
        ("-conf f listbookies -rw -h", "listbookies --conf f -rw"),
        ("help recover", "recover --help"),
        ("help", "--help"),
    ],
)
def test_java_shell_forms(java, ours):
    assert translate("shell", java.split()) == ours.split()


@pytest.mark.parametrize(
    ("data", "old"),
    [
        (b"ledgerDirectories=${env:DATA}/a", "${env:DATA}/a"),
        (b"ledgerDirectories=a\nledgerDirectories=b", "a"),
        (b"ledgerDirectories=a\\:b", "a\\:b"),
        ("ledgerDirectories=\xe9".encode(), "\xc3\xa9"),
    ],
)
def test_a_bookie_never_starts_empty_beside_its_data(started, data, old):
    Path(old, "current").mkdir(parents=True)
    Path(old, "current/VERSION").touch()
    result = start(data)
    assert (result.exit_code, started) == (1, [])
    remedy = re.search(r"single line (\S+)\. ", result.output)[1]
    assert start(remedy.encode()).exit_code == 0
    assert started[0].ledgerDirectories == [old]


@pytest.mark.parametrize("command", ["bookie", "autorecovery"])
@pytest.mark.parametrize(
    "line",
    [b"reppDnsResolverClass=com.example.Racks", b"ensemblePlacementPolicy=X", b"enforceMinNumRacksPerWriteQuorum=true"],
)
def test_settings_that_break_autorecovery_end_the_process(command, line):
    result = start(b"autoRecoveryDaemonEnabled=true\n" + line, command=command)
    assert result.exit_code == 1
    assert line.partition(b"=")[0].decode() in result.output


def test_likely_mistakes_are_logged(started, caplog, monkeypatch):
    monkeypatch.setenv("zkTimeout", "5")
    start(b"bookiePort=1\nbookiePort=2\nledgerDirectories=a # fast\nextraServerComponents=Tables")
    for text in ("line 3: bookiePort is repeated", "trailing comments", "BK_zkTimeout", "Tables is not supported"):
        assert text in caplog.text


def test_log_records_cannot_be_forged():
    name = "a\n2026 ERROR \x1b[2J"
    record = logging.LogRecord("x", logging.INFO, "", 1, "stream %s", (name,), (OSError, OSError("disk"), None))
    line = JsonFormatter().format(record)
    assert line.isprintable()
    assert json.loads(line).items() >= {"message": f"stream {name}", "exception": "OSError: disk"}.items()
    assert TextFormatter().format(record).endswith("stream a\n    2026 ERROR \\x1b[2J\n    OSError: disk")


def test_an_undefined_variable_does_not_become_a_password(tmp_path):
    (tmp_path / "secret.conf").write_text("zkAuth=digest:user:${env:UNSET_PASSWORD}")
    with pytest.raises(ConfigurationError, match=r"line 1: zkAuth: .*UNSET_PASSWORD. is not defined"):
        Sources(tmp_path / "secret.conf").resolve()


def test_variables_cannot_multiply_a_small_file():
    text = "a=" + "x" * 100_000 + "\n" + "".join(f"k{number}=${{a}}${{a}}\n" for number in range(100))
    with pytest.raises(ConfigurationError, match="expand to more than 4 MiB"):
        parse_properties(text)
    properties = Properties().parse("a=" + "x" * 100_000 + "\nb=${a}")
    assert all(len(properties.value("b")) == 100_000 for _ in range(100))  # reading a key again costs nothing
