"""The command that lists and deletes the markers of Spark's sinks."""

from __future__ import annotations

from typing import Annotated

import typer

from ... import Namespace
from ...runtime import Runtime
from ...runtime.concurrency import gather_bounded
from ...streams.formats.sink_marker import Marker
from ...units import date_text
from ..options import ForceOption, JsonOption
from ..output import confirm, print_json, print_notice, print_table
from .common import NamespaceOptions

READ_AT_ONCE = 100


def sinks(
    at: NamespaceOptions,
    delete: Annotated[str | None, typer.Option("--delete", help="Delete this sink. Its records stay.")] = None,
    as_json: JsonOption = False,
    force: ForceOption = False,
) -> None:
    """List the sinks, under which Spark's queries and ingest jobs record their last batch.

    Delete a sink only if its query will never run again. Without it, a repeated batch is stored twice.
    """
    if delete is not None:
        confirm(f"Delete sink {delete} in {at.target()}? If its query runs again, it can store rows twice.", force)

    async def work(namespace: Namespace, _: Runtime) -> dict[str, Marker]:
        if delete is not None:
            await namespace.delete_sink(delete)
            print_notice(f"sink {delete} is deleted")
        names = [name async for name in namespace.sinks()]
        markers = await gather_bounded(namespace.last_published, names, READ_AT_ONCE)
        return {name: marker for name, marker in zip(names, markers, strict=True) if marker is not None}

    found = at.run(work)
    if as_json:
        print_json([_describe(name, marker) for name, marker in found.items()])
    elif found:
        rows = [(name, each.epoch, date_text(each.time), _streams_text(each)) for name, each in found.items()]
        print_table(None, ("sink", "last batch", "committed", "streams"), rows)
    else:
        print_notice(f"there are no sinks in {at.namespace}")


def _describe(name: str, marker: Marker) -> dict[str, object]:
    last = {"epoch": marker.epoch, "time_ms": marker.time, "streams": [*marker.streams]}
    return {"sink": name, "query": marker.query, **last, "targets": marker.targets}


def _streams_text(marker: Marker) -> str:
    return ", ".join([*marker.streams, "possibly others"] if marker.targets is None else marker.targets)
