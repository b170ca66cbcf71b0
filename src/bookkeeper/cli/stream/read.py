"""The `stream read` and `stream tail` commands, which print a stream's records."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Annotated

import typer

from ... import EndOfStreamError, Namespace, Record, StreamReader
from ...client.opening import Opening
from ...errors import IncorrectParameterError
from ...namespace.tools.record_lines import json_line, keyed_line, value_line
from ...runtime import Runtime
from ...streams.reading.starts import FORMS, parse_start
from ..output import EXIT_USAGE, activity, counted, fail, failing_on
from ..session import stoppable
from .common import NamespaceOptions, StreamName, now_ms

AT_ONCE = 500
"""Maximum records per read and flush."""

FromOption = Annotated[str, typer.Option("--from", help=f"Start at {FORMS}.")]
CountOption = Annotated[int | None, typer.Option("--count", "-n", min=1, metavar="N", help="Stop after N records.")]
SubscriberOption = Annotated[
    str | None,
    typer.Option("--subscriber", help="Resume at this subscriber's position and acknowledge the printed records."),
]
RawOption = Annotated[bool, typer.Option("--raw", help="Print the stored bytes, undecoded and without newlines.")]
LinesOption = Annotated[bool, typer.Option("--json", help="Print one JSON object per record, with all its fields.")]
KeysOption = Annotated[bool, typer.Option("--keys", help="Print each record's key and a tab before its value.")]
TombstonesOption = Annotated[
    bool | None,
    typer.Option(
        "--tombstones/--no-tombstones",
        help="With --keys, print a deleted key without a tab (the default), or like an empty value.",
    ),
]
SkipOption = Annotated[bool, typer.Option("--skip-truncated", help="Skip truncated records instead of failing.")]
LostOption = Annotated[
    bool, typer.Option("--skip-lost", help="Skip records that no bookie has any more, and list them on stderr.")
]


@dataclass(frozen=True)
class ReadOptions:
    """The options that `stream read` and `stream tail` share."""

    start: FromOption = ""
    count: CountOption = None
    subscriber: SubscriberOption = None
    raw: RawOption = False
    as_json: LinesOption = False
    skip_truncated: SkipOption = False
    keys: KeysOption = False
    skip_lost: LostOption = False
    tombstones: TombstonesOption = None


def read(name: StreamName, at: NamespaceOptions, options: ReadOptions) -> None:
    """Print a stream's records, one per line, from the beginning or from the subscriber's position."""
    _print(name, at, options, tail=False)


def tail(name: StreamName, at: NamespaceOptions, options: ReadOptions) -> None:
    """Print new records until Ctrl-C, from the end or from the subscriber's position."""
    _print(name, at, options, tail=True)


def _format(raw: bool, as_json: bool, keys: bool, tombstones: bool | None) -> Callable[[Record], bytes]:
    if tombstones and not keys:
        fail("--tombstones needs --keys", EXIT_USAGE)
    if raw + as_json + keys > 1:
        fail("--keys, --raw and --json exclude each other", EXIT_USAGE)
    if keys:
        return partial(keyed_line, tombstones=tombstones is not False)
    return json_line if as_json else attrgetter("payload") if raw else value_line


def _print(name: str, at: NamespaceOptions, options: ReadOptions, *, tail: bool) -> None:
    subscriber = options.subscriber
    if start := options.start or (None if subscriber else "latest" if tail else "earliest"):
        with failing_on(IncorrectParameterError):
            parse_start(start, now_ms)
    render = _format(options.raw, options.as_json, options.keys, options.tombstones)

    async def work(namespace: Namespace, _: Runtime) -> int:
        with stoppable() as stop:
            reader = namespace.open_reader(
                name,
                start,
                tail=tail,
                subscriber=subscriber,
                skip_truncated=options.skip_truncated,
                skip_lost=options.skip_lost,
            )
            showing = await stop.race(_show(reader, options.count, render, acknowledged=subscriber is not None))
            if showing.cancelled():
                return 0 if tail else stop.exit_code
            try:
                showing.result()
            except EndOfStreamError:
                pass
            except BrokenPipeError:  # the pipe was closed, as by `head`
                sys.stdout = None
            return 0

    raise typer.Exit(at.run(work))


async def _show(
    opening: Opening[StreamReader], count: int | None, render: Callable[[Record], bytes], *, acknowledged: bool
) -> None:
    """Print up to `count` records. With `acknowledged`, advance the subscriber past each printed batch."""
    out = sys.stdout.buffer
    wanted = sys.maxsize if count is None else count
    to_file = stat.S_ISREG(_output_mode())  # on a terminal or a pipe, the records themselves show the progress
    printed = 0
    async with opening as reader:
        with activity("reading") if to_file else nullcontext(lambda _: None) as show:
            while printed < wanted and (records := await reader.read(min(wanted - printed, AT_ONCE))):
                out.writelines(map(render, records))
                out.flush()
                printed += len(records)
                show(f"reading: {counted(printed, 'record')}")
                if acknowledged:
                    await reader.ack()
        if acknowledged and reader.skipped:
            await reader.ack()  # a loss at the end is reported once


def _output_mode() -> int:
    try:
        return os.fstat(sys.stdout.fileno()).st_mode
    except (OSError, ValueError):
        return 0
