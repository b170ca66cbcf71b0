"""`localbookie --tls`, used with the settings that it prints."""

import subprocess
import sys

from typer.testing import CliRunner

from bookkeeper.cli.app import app
from tests.support.certificates import Pki


def test_commands_need_the_printed_settings(tmp_path):
    def run(*words):
        return CliRunner().invoke(app, words, env={"BK_readTimeout": "60", "BK_getBookieInfoTimeoutSecs": "60"})

    (lines := tmp_path / "lines").write_text("hello\n")
    command = [sys.executable, "-m", "bookkeeper", "localbookie", "3", "--tls", "--dir", tmp_path]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as cluster:
        try:
            first_line = cluster.stdout.readline()
            conf, uri = ("--conf", str(tmp_path / "client.conf")), ("--uri", first_line.strip().partition("=")[2])
            appended = run("stream", "append", "events", "--create", *conf, str(lines))
            assert appended.exit_code == 0, appended.output
            assert "hello" in run("stream", "read", "events", *conf).stdout
            assert "handshake-failed" not in run("doctor", "--json", *conf).stdout
            for words in (("stream", "read", "events"), ("doctor", "--json")):
                refused = run(*words, *uri)
                assert (refused.exit_code != 0, "requires TLS" in refused.output) == (True, True), refused.output
            (untrusted := tmp_path / "untrusted.conf").write_text(
                "".join(f"{key}={value}\n" for key, value in Pki(tmp_path / "other").client_settings().items())
            )
            refused = run("stream", "append", "events", *uri, "--conf", str(untrusted), str(lines))
            assert (refused.exit_code, "not trusted" in refused.output) == (1, True), refused.output
        finally:
            cluster.terminate()
        assert first_line + cluster.stdout.read() == (tmp_path / "client.conf").read_text()
    assert (tmp_path / "tls" / "client.key").stat().st_mode & 0o077 == 0
