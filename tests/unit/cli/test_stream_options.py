"""Keys, relative starts, hints and progress of `bookkeeper stream`, and what other environments are told."""

import ast
import os
import pty
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

import bookkeeper.sync
from bookkeeper.cli.app import app
from bookkeeper.testing import EmbeddedCluster


@pytest.fixture(scope="module")
def cluster():
    with EmbeddedCluster(3) as started:
        yield started


@pytest.fixture
def namespace(cluster, request):
    path = f"/{request.node.originalname}"
    with bookkeeper.sync.connect(cluster.uri) as bk, bookkeeper.sync.open_namespace(path, client=bk, create=True) as ns:
        yield ns


@pytest.fixture
def stream(cluster, namespace, tmp_path):
    def invoke(*words, lines=None, code=0):
        if lines is not None:
            (tmp_path / "input").write_bytes(lines)
            words = (*words, str(tmp_path / "input"))
        result = CliRunner().invoke(app, ["stream", *words, "--uri", cluster.uri, "-N", namespace.path])
        assert result.exit_code == code, result.output
        return result

    return invoke


def test_keys_and_headers_round_trip(stream, namespace):
    lines = b"k\tv\twith a tab\n\tno key\n"
    stream("append", "a", "--create", "--keys", "-H", "from=a=b", lines=lines)
    assert stream("read", "a", "--keys").stdout_bytes == lines
    assert (namespace.last("a").key, namespace.last("a").headers) == (None, (("from", b"a=b"),))
    stream("append", "a", "--key", "é", lines=b"KV\x01\n")
    assert (namespace.last("a").key, namespace.last("a").value) == ("é".encode(), b"KV\x01")
    refused = stream("append", "a", "--keys", lines=b"k\tstored\nno tab\nk\tnot stored\n", code=1)
    assert "line 2: there is no tab" in refused.stderr
    assert namespace.last("a").value == b"stored"
    stream("append", "a", "--keys", "--key", "k", code=2)


def test_tombstones_round_trip(stream, namespace):
    lines = b"empty\t\ngone\n"
    stream("append", "a", "--create", "--keys", "--tombstones", lines=lines)
    assert (namespace.last("a").key, namespace.last("a").value) == (b"gone", None)
    assert stream("read", "a", "--keys", "--tombstones").stdout_bytes == lines
    assert stream("read", "a", "--keys").stdout_bytes == lines
    assert stream("read", "a", "--keys", "--no-tombstones").stdout_bytes == b"empty\t\ngone\t\n"
    stream("append", "a", lines=(value := b"KV\x01\x09\x01k") + b"\n")  # the encoding of a tombstone
    assert (namespace.last("a").key, namespace.last("a").value) == (None, value)
    stream("append", "a", "--tombstones", code=2)


def test_relative_starts(stream):
    stream("append", "a", "--create", lines=b"1\n2\n3\n4\n")
    stream("truncate", "a", "1/0/1")
    for start, expected in {"last:2": "34", "last 9": "234", "last:0": "", "1h ago": "234", "0s ago": ""}.items():
        assert "".join(stream("read", "a", "--from", start).stdout.split()) == expected, start
    assert "last:N" in stream("read", "a", "--from", "yesterday", code=2).stderr


def test_list_points_to_nested_streams(stream, namespace):
    for name in ("orders/0", "plain", "top", "top/below"):
        namespace.create(name)
    listed = stream("list")
    assert listed.stdout.split() == ["plain", "top"]
    assert "below orders/, top/; add --recursive" in listed.stderr
    assert stream("list", "orders").stderr == stream("list", "-r").stderr == ""


def test_columns(stream, namespace):
    stream("create", "a", "--columns", "id int")
    assert "id int, note string" in stream("add-columns", "a", "note string").stderr
    stream("add-columns", "a", "note integr", code=1)


def test_a_wait_for_the_lock_is_announced(stream, namespace):
    with namespace.open_writer("a", create=True):
        assert "waiting up to 0.1 s for" in stream("append", "a", "--wait", "0.1", lines=b"x\n", code=1).stderr


def test_append_shows_progress_on_a_terminal(cluster):
    master, terminal = pty.openpty()
    command = [sys.executable, "-m", "bookkeeper", "stream", "append", "a", "--create", "--uri", cluster.uri]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=terminal, env={**os.environ, "TERM": "xterm"}) as run:
        os.close(terminal)
        run.stdin.write(b"1\n2\n")
        run.stdin.flush()
        shown = b""
        while b"2 records stored" not in shown:
            shown += os.read(master, 4096)
        run.stdin.close()
    os.close(master)
    assert run.returncode == 0


def test_help_and_suggestions():
    assert "'stream'" in CliRunner().invoke(app, ["streams"]).output
    assert "bool" not in CliRunner().invoke(app, ["stream", "append", "-h"]).output


def test_the_blocking_api_refuses_green_threads(monkeypatch):
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched="threading".__eq__))
    with pytest.raises(bookkeeper.ConfigurationError, match="gevent has patched"):
        bookkeeper.sync.connect("memory://green")


def test_settings_are_read_from_a_path_alone(tmp_path):
    (tmp_path / "client.conf").write_text("addEntryTimeoutSec=7\n")
    assert bookkeeper.ClientConfiguration.from_file(tmp_path / "client.conf").addEntryTimeoutSec == 7


def test_type_checkers_see_no_catch_all_attribute():
    tree = ast.parse(Path(bookkeeper.__file__).read_text())
    assert "__getattr__" not in {getattr(node, "name", None) for node in tree.body}
    with pytest.raises(AttributeError):
        bookkeeper.conect  # noqa: B018


def test_a_stream_is_compacted_once_it_has_the_policy(stream):
    stream("append", "a", "--create", "--keys", lines=b"x\t1\ny\t2\nz\t3\nz\t4\n")
    assert "no compaction policy" in " ".join(stream("compact", "a", code=1).output.split())
    assert "compaction.grace" in stream("policy", "a", "--compact", "--compaction-grace", "0").stdout
    assert "removed 1 record, deleted 1 replaced ledger" in stream("maintain").stdout
    stream("append", "a", "--keys", lines=b"x\t5\n")
    stream("compact", "a")
    assert stream("read", "a", "--keys").stdout == "y\t2\nz\t4\nx\t5\n"
    assert "compacted" in stream("info", "a").stdout
    stream("verify", "a")
    assert "compaction" not in stream("policy", "a", "--no-compact").stdout


def test_a_stream_merges_by_its_policy_or_by_the_default(stream, namespace):
    for line in b"1\n", b"2\n", b"3\n":
        stream("append", "a", "--create", lines=line)
    assert "add --merge" in " ".join(stream("policy", "a", "--merge-segments", "2", code=2).output.split())
    assert "already enabled" in " ".join(stream("enable-merging").output.split())
    assert "omit" in stream("policy", "a", "--no-merge", "--merge-segments", "2", code=2).output
    assert "--merge-segments" in stream("policy", "a", "--merge", "--merge-segments", "1", code=2).output
    stream("policy", "--default", "--merge", "--merge-segments", "2", "--merge-grace", "0")
    stream("policy", "a", "--no-merge")
    assert "merged" not in stream("maintain").stdout
    stream("policy", "a", "--merge")
    assert namespace.policy("a").merging == namespace.policy().merging
    assert "deleted 2 replaced ledgers, merged 2 segments" in stream("maintain").stdout
    assert stream("read", "a").stdout == "1\n2\n3\n"
    assert '"last_number": 2' in stream("info", "a", "--json").stdout
    stream("verify", "a")
