"""The `bench` commands, which measure a cluster's throughput and latency from a client."""

from __future__ import annotations

import typer

from . import ledgers, streams

app = typer.Typer(no_args_is_help=True, help="Measure appends, reads and tailing.")
app.command()(ledgers.write)
app.command()(ledgers.read)
app.command()(ledgers.tail)
app.add_typer(streams.app, name="stream")
