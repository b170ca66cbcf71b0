"""The `stream append` command, which stores input lines as records.

The lines of each read form one batch, so files are appended in bulk and a single line is sent at once.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from ... import Namespace, StreamWriter
from ...errors import BookKeeperError
from ...namespace.tools.record_lines import parse_keyed_line
from ...runtime import Runtime, Workers
from ...streams.dlsn import DLSN, position_text
from ...streams.formats.keyed import Headers, encode_keyed, is_encoded
from ...streams.formats.records import LARGEST_PAYLOAD
from ...streams.formats.text import InputError, is_encoding
from ..append import BadInput, Input, LineSource, TextInput, line_sources, report_end
from ..options import JsonOption, duration_option, pairs
from ..output import EXIT_USAGE, activity, counted, fail, print_json
from ..session import Stop, stoppable
from .common import IgnoreTopicOption, NamespaceOptions, StreamName, announce_wait

Encoder = Callable[[bytes], bytes]


@dataclass
class _Appended:
    """The number of records that `stream append` has stored, and the position of the last."""

    records: int = 0
    last: DLSN | None = None


@dataclass(frozen=True)
class KeyOptions:
    """The `stream append` options for keys and headers. Any of them switches an empty stream to keyed records."""

    key: Annotated[str | None, typer.Option("--key", help="The key of every record.")] = None
    keys: Annotated[
        bool, typer.Option("--keys", help="Each line is a key, a tab and a value, as `stream read --keys` prints.")
    ] = False
    header: Annotated[
        list[str] | None, typer.Option("--header", "-H", metavar="NAME=VALUE", help="Add a header. Repeatable.")
    ] = None
    tombstones: Annotated[
        bool, typer.Option("--tombstones", help="With --keys, a line without a tab deletes that key.")
    ] = False

    def encoder(self, raw: bool) -> Encoder | None:
        """Return a function that adds key and headers to a line, or None if unneeded. Exits on conflicting options."""
        if self.keys and (raw or self.key is not None):
            fail("--keys takes each key from its line, and cannot be combined with --key or --raw", EXIT_USAGE)
        if self.tombstones and not self.keys:
            fail("--tombstones needs --keys", EXIT_USAGE)
        headers: Headers = tuple((name, os.fsencode(value)) for name, value in pairs("--header", self.header))
        if not all(name.isprintable() for name, _ in headers):
            fail("a header's name must be printable UTF-8 text", EXIT_USAGE)
        key = None if self.key is None else os.fsencode(self.key)
        if self.keys:
            return partial(parse_keyed_line, headers=headers, tombstones=self.tombstones)
        return partial(encode_keyed, key=key, headers=headers) if headers or key is not None else None


def append(
    name: StreamName,
    at: NamespaceOptions,
    keying: KeyOptions,
    files: Annotated[list[Path] | None, typer.Argument(help="Files to append. Default: standard input.")] = None,
    raw: Annotated[bool, typer.Option("--raw", help="Each file is one record.")] = False,
    create: Annotated[bool, typer.Option("--create", help="Create the stream if it does not exist.")] = False,
    wait: Annotated[float, duration_option("--wait", help="Seconds to wait for another writer to leave.")] = 30.0,
    reopen: Annotated[bool, typer.Option("--reopen", help="Retry through outages of up to five minutes.")] = False,
    text: Annotated[
        bool, typer.Option("--text", help="Decompress, follow and drop a byte order mark, and drop CR line ends.")
    ] = False,
    encoding: Annotated[
        str | None, typer.Option("--encoding", help="The input's encoding, such as windows-1252. Implies --text.")
    ] = None,
    as_json: JsonOption = False,
    ignore_topic: IgnoreTopicOption = False,
) -> None:
    """Append lines, one record each.

    A stream has one writer at a time. The command waits for the current one to leave (see --wait), and completes any
    segment that it left open.
    """
    sources = line_sources(files)
    inputs = [open_input(source, raw, text, encoding) for source in sources]
    done, encode = _Appended(), keying.encoder(raw)

    async def work(namespace: Namespace, runtime: Runtime) -> int:
        with stoppable(signal.SIGHUP) as stop:
            failure: Exception | None = None
            try:
                await announce_wait(namespace, name, wait)
                keyed = encode is not None
                opening = namespace.open_writer(
                    name,
                    create=create,
                    lock_timeout=wait,
                    keyed=keyed,
                    reopen=reopen,
                    ignore_topic=ignore_topic,
                    encoded=True,
                )
                async with opening as writer:
                    await _append_all(runtime, writer, list(zip(sources, inputs, strict=True)), encode, stop, done)
            except (BookKeeperError, OSError) as error:
                failure = error
            return _report(name, done, failure, stop, as_json)

    raise typer.Exit(at.run(work, create=create))


def open_input(source: LineSource, raw: bool, text: bool, encoding: str | None) -> Input | TextInput:
    if not text and encoding is None:
        return Input(source, raw=raw, limit=LARGEST_PAYLOAD + 1, hint="use --text to decode it, or --raw")
    if raw:
        fail("--raw stores the bytes unchanged, and cannot be combined with --text or --encoding", EXIT_USAGE)
    if encoding is not None and not is_encoding(encoding):
        fail(f"unknown encoding {encoding!r}: use a name such as utf-8 or windows-1252", EXIT_USAGE)
    return TextInput(source, encoding, limit=LARGEST_PAYLOAD + 1)


async def _append_all(
    runtime: Runtime,
    writer: StreamWriter,
    inputs: Sequence[tuple[LineSource, Input | TextInput]],
    encode: Encoder | None,
    stop: Stop,
    done: _Appended,
) -> None:
    """Append the input files or stdin to a stream until EOF or a stop signal. Raises `BookKeeperError`, `OSError`."""
    worker = runtime.workers("input")
    if encode is None and writer.core.keyed:
        encode = _as_value
    typed_in = inputs[0][0].path is None and os.isatty(0)  # a spinner would overwrite what is being typed
    with nullcontext(lambda _: None) if typed_in else activity("appending") as show:
        for source, lines in inputs:
            before = done.records
            while records := await read_lines(worker, lines, stop):
                records, error = (records, None) if encode is None else _encoded(records, encode)
                if records:
                    done.last = (await writer.append_batch(records)).last
                    done.records += len(records)
                if error is not None:
                    raise BadInput(f"{source}, line {done.records - before + 1}: {error.cause}")
                show(f"appending {source}: {counted(done.records, 'record')} stored")
            if stop.requested.is_set():
                return  # leave the worker open: its read may block forever, and does not delay the exit
    await worker.close()


def _as_value(line: bytes) -> bytes:
    """Return the payload from which the readers of a keyed stream get this value."""
    return encode_keyed(line) if is_encoded(line) else line


def _encoded(lines: list[bytes], encode: Encoder) -> tuple[list[bytes], InputError | None]:
    """Encode input lines as records up to the first invalid line. Return the records, and its error or None."""
    records: list[bytes] = []
    try:
        for line in lines:
            records.append(encode(line))  # noqa: PERF401  (the records before an error are kept)
    except InputError as error:
        return records, error
    return records, None


async def read_lines(worker: Workers, lines: Input | TextInput, stop: Stop) -> list[bytes]:
    """Read the next input lines on a worker thread. Return [] at the end of the input or on a stop signal."""
    reading = await stop.race(worker.submit(lines.read))
    return [] if reading.cancelled() else reading.result()


def _report(name: str, done: _Appended, error: Exception | None, stop: Stop, as_json: bool) -> int:
    """Report how many records were stored, and return the exit code."""
    if as_json:
        print_json({"stream": name, "records": done.records, "last": position_text(done.last) if done.last else None})
    where = f", the last at {position_text(done.last)}" if done.last else ""
    stored = f"{counted(done.records, 'record')} in {name}{where}"
    return report_end(stored, error, stop, None if as_json else stored)
