"""`stream sinks` lists and deletes markers, and needs no bookie for that."""

import asyncio
import json

from typer.testing import CliRunner

import bookkeeper
from bookkeeper.cli.app import app
from bookkeeper.streams.formats.sink_marker import Marker, encode_marker


async def store_markers(uri):
    async with bookkeeper.connect(uri) as bk, bookkeeper.open_namespace("/streams", client=bk, create=True) as ns:
        for sink, targets in ("new", ("a", "b")), ("old", None):
            await ns.context.tree.make(path := f"/streams/.sinks/{sink}")
            await ns.context.tree.write(path, encode_marker(Marker(7, "run", streams={"a": (1, 1)}, targets=targets)))


def test_a_sink_is_listed_until_its_deletion_is_confirmed(tmp_path):
    def run(line):
        return CliRunner().invoke(app, [*line.split(), "--uri", uri])

    uri = f"sqlite://{tmp_path}/store.db"
    assert run("metadata init").exit_code == 0
    asyncio.run(store_markers(uri))
    assert run("stream sinks --delete old").exit_code
    assert run("stream sinks --delete unknown --force").exit_code
    assert "a, possibly others" in run("stream sinks").stdout
    assert json.loads(run("stream sinks --delete old --force --json").stdout) == [
        {"sink": "new", "query": None, "epoch": 7, "time_ms": 0, "streams": ["a"], "targets": ["a", "b"]}
    ]
    assert "no sinks" in run("stream sinks --delete new --force").stderr
