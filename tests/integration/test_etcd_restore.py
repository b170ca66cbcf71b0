"""Operators are told that Java clients on etcd can reuse ledger ids after a restore."""

from typer.testing import CliRunner

from bookkeeper.cli.app import app


def run(*words):
    return " ".join(CliRunner().invoke(app, words, catch_exceptions=False).output.split())


def test_each_step_of_a_restore_warns_on_etcd_only(tmp_path, etcd_server):
    source, backup = f"sqlite://{tmp_path}/old.db", str(tmp_path / "backup")
    run("shell", "initnewcluster", "--uri", source)
    assert "wrote" in run("metadata", "backup", backup, "--uri", source)
    for uri, warns in ((etcd_server.new_uri(), True), (f"sqlite://{tmp_path}/new.db", False)):
        for command in (("metadata", "restore", backup), ("doctor",), ("metadata", "resume-gc")):
            output = run(*command, "--uri", uri)
            assert ("Java clients on etcd" in output) == warns, output
