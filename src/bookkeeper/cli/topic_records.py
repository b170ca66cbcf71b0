"""The commands `topic consume` and `topic produce`. They need no broker."""

from __future__ import annotations

import signal
import sys
from collections.abc import Sequence
from contextlib import aclosing, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import typer

from .. import KeyedRecord, Namespace, OptionError
from ..errors import BookKeeperError, IncorrectParameterError
from ..namespace.tools.record_lines import topic_json_line
from ..runtime import Runtime
from ..streams.formats.text import InputError
from ..streams.reading.starts import FORMS, parse_start
from ..tables.serde.display import Display, Shown
from ..topics.consumer import TopicConsumer
from ..topics.producer import TopicProducer
from ..topics.topic import Topic
from ..topics.topic_admin import topic_not_found
from .append import BadInput, Input, LineSource, TextInput, line_sources, report_end
from .options import JsonOption
from .output import EXIT_USAGE, counted, fail, failing_on, print_json, print_notice, printable
from .registry import RegistryOptions
from .session import Stop, stoppable
from .stream.append import Encoder, KeyOptions, open_input, read_lines
from .stream.common import NamespaceOptions, now_ms
from .stream.read import CountOption, KeysOption, LinesOption, TombstonesOption
from .transactions import note_open_transactions

TopicName = Annotated[str, typer.Argument(metavar="TOPIC", help="Topic name.")]


@dataclass(frozen=True)
class ConsumeOptions:
    """The options that select and format the records of `topic consume`."""

    start: Annotated[str, typer.Option("--from", help=f"Start at {FORMS}.")] = "earliest"
    partition: Annotated[
        list[int] | None, typer.Option("--partition", "-p", help="Read only this one. Repeatable.")
    ] = None
    follow: Annotated[bool, typer.Option("--follow", help="Wait for new records until Ctrl-C.")] = False
    count: CountOption = None
    search: Annotated[
        str, typer.Option(metavar="TEXT", help="Only records with this text in a key, header or value. Ignores case.")
    ] = ""
    keys: KeysOption = False
    tombstones: TombstonesOption = None
    as_json: LinesOption = False
    decode: Annotated[bool, typer.Option("--decode", help="Decode Kafka Connect's JSON. --registry implies it.")] = (
        False
    )


async def _existing(namespace: Namespace, name: str) -> Topic:
    if (topic := await namespace.topics.get(name)) is None:
        raise topic_not_found(namespace, name)
    return topic


def consume(name: TopicName, at: NamespaceOptions, options: ConsumeOptions, schemas: RegistryOptions) -> None:
    """Print the records of all partitions, merged by time. No offset is committed.

    With --registry, Avro and Protobuf are printed as JSON. A value that cannot be decoded is printed as it is stored,
    with a warning.
    """
    if options.tombstones and not options.keys:
        fail("--tombstones needs --keys", EXIT_USAGE)
    if options.keys and options.as_json:
        fail("--keys and --json exclude each other", EXIT_USAGE)
    with failing_on(IncorrectParameterError), failing_on(OptionError):
        parse_start(options.start, now_ms)
        display = Display(schemas.settings(), decode=options.decode, topic=name)

    async def work(namespace: Namespace, runtime: Runtime) -> int:
        consumer = TopicConsumer(namespace, await _existing(namespace, name), options.partition, recovers=True)
        with stoppable() as stop:
            printing = await stop.race(_Printer(options, display).run(runtime, consumer))
            if printing.cancelled():
                return 0 if options.follow else stop.exit_code
            try:
                printing.result()
            except BrokenPipeError:  # the pipe was closed, as by `head`
                sys.stdout = None
            if not (options.follow or options.count):
                await note_open_transactions(namespace, name)
            return 0

    with closing(display):
        raise typer.Exit(at.run(work))


class _Printer:
    def __init__(self, options: ConsumeOptions, display: Display) -> None:
        self._options, self._display = options, display
        self._warned: set[str] = set()

    async def run(self, runtime: Runtime, consumer: TopicConsumer) -> None:
        options, out, worker = self._options, sys.stdout.buffer, runtime.workers("decoding")
        left = options.count or sys.maxsize
        await consumer.seek(options.start)
        async with aclosing(consumer.batches(tail=options.follow)) as batches:
            async for batch in batches:
                decoded = await worker.submit(self._display.show, batch if options.search else batch[:left])
                if self._display.failure is not None:
                    raise self._display.failure
                lines = [self._line(each) for each in decoded if self._selects(each)][:left]
                text = b"".join(lines)
                out.write(printable(text.decode(errors="backslashreplace")).encode() if out.isatty() else text)
                out.flush()
                if not (left := left - len(lines)):
                    break
        await worker.close()

    def _selects(self, shown: Shown) -> bool:
        record, problem = shown
        if problem:
            self._warn(
                "value", f"not all values are decoded; partition {record.partition}, offset {record.offset}: {problem}"
            )
        return shown.contains(self._options.search)

    def _line(self, shown: Shown) -> bytes:
        record, options = shown.record, self._options
        if options.as_json:
            return topic_json_line(record)
        key, value = (options.keys and record.key) or b"", record.value or b""
        if b"\t" in key or b"\n" in key or b"\n" in value:
            self._warn(
                "separator",
                f"partition {record.partition}, offset {record.offset} has a line break, or a tab in its key, so "
                "`topic produce` would misread this output; pass --json to tell the records apart",
            )
        if record.value is None and record.key and options.tombstones is not False:
            if options.keys:
                return record.key + b"\n"
            self._warn("tombstone", "deleted keys look like empty values; pass --keys or --json")
        return (key + b"\t" if options.keys else b"") + value + b"\n"

    def _warn(self, kind: str, text: str) -> None:
        if kind not in self._warned:
            self._warned.add(kind)
            print_notice(f"warning: {text}")


def produce(
    name: TopicName,
    at: NamespaceOptions,
    keying: KeyOptions,
    files: Annotated[
        list[Path] | None, typer.Argument(help="Text files, which may be compressed. Default: standard input.")
    ] = None,
    partition: Annotated[int | None, typer.Option("--partition", "-p", help="Write all records to this one.")] = None,
    raw: Annotated[bool, typer.Option("--raw", help="Each file is one record, stored unchanged.")] = False,
    encoding: Annotated[str | None, typer.Option(help="The input's encoding, such as windows-1252.")] = None,
    as_json: JsonOption = False,
) -> None:
    """Write lines, one record each.

    A key selects the partition that Java's producer would. Records without a key fill the partitions in turn, 16 KiB at
    a time. With --keys, empty lines are skipped.
    """
    inputs = [(source, open_input(source, raw, not raw, encoding)) for source in line_sources(files)]
    encode = keying.encoder(raw)

    async def work(namespace: Namespace, runtime: Runtime) -> int:
        producer = await namespace.topics.open_producer(name)
        await producer.send_batch([], partition=partition)  # checks the partition before any input is read
        with stoppable(signal.SIGHUP) as stop:
            failure: Exception | None = None
            try:
                async with producer:
                    await _produce_all(runtime, producer, partition, inputs, encode, stop, skip_empty=keying.keys)
            except (BookKeeperError, OSError) as error:
                failure = error
            if as_json:
                print_json({"topic": name, "records": producer.stored})
            stored = f"{counted(producer.stored, 'record')} in {name}"
            return report_end(stored, failure, stop, None if as_json else stored)

    raise typer.Exit(at.run(work))


async def _produce_all(
    runtime: Runtime,
    producer: TopicProducer,
    partition: int | None,
    inputs: Sequence[tuple[LineSource, Input | TextInput]],
    encode: Encoder | None,
    stop: Stop,
    *,
    skip_empty: bool,
) -> None:
    """Write the inputs until they end or a stop signal arrives. The lines before an invalid one are stored."""
    worker = runtime.workers("input")
    for source, reader in inputs:
        number = 0
        while lines := await read_lines(worker, reader, stop):
            records: dict[int, KeyedRecord | bytes] = {}
            first, invalid = number + 1, None
            try:
                for line in lines:
                    number += 1
                    if line or not skip_empty:
                        records[number] = line if encode is None else KeyedRecord.decode(encode(line))
            except InputError as error:
                invalid = f"line {number}: {error.cause}"
            try:
                invalid = await _send_lines(producer, records, partition) or invalid
            except BookKeeperError:
                print_notice(f"{source}: each of the lines {first} to {number} may or may not be stored")
                raise
            if invalid is not None:
                raise BadInput(f"{source}, {invalid}")
        if stop.requested.is_set():
            return  # leave the worker open: its read may block forever, and does not delay the exit
    await worker.close()


async def _send_lines(
    producer: TopicProducer, records: dict[int, KeyedRecord | bytes], partition: int | None
) -> str | None:
    """Store records, given by line number, up to the first that the topic refuses. Return why it does, if so."""
    try:
        await producer.send_batch(records.values(), partition=partition)
    except BookKeeperError as error:
        if (index := producer.refused) is None:
            raise
        await producer.send_batch([*records.values()][:index], partition=partition)
        return f"line {[*records][index]}: {error}"
    return None
