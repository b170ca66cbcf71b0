"""Opens a stream namespace and parses record positions for the stream, topic and broker commands."""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Annotated, TypeVar

import typer

from ... import Compacted, Namespace, OffloadedFiles, open_namespace
from ...errors import NamespaceNotBoundError
from ...runtime import Runtime
from ...streams.dlsn import DLSN
from ...streams.errors import SegmentFormatError
from ...streams.formats.segment import SegmentMetadata
from ..options import DEFAULT_NAMESPACE, NamespaceOption
from ..output import EXIT_USAGE, activity, counted, execute, fail, print_json, print_notice, print_table
from ..session import Access, open_session
from ..settings import ClusterOptions

T = TypeVar("T")

StreamName = Annotated[str, typer.Argument(metavar="STREAM", help="Stream name, such as orders or orders/eu.")]
IgnoreTopicOption = Annotated[
    bool, typer.Option("--ignore-topic", help="Proceed although this bypasses or breaks a Kafka topic.")
]
OffloadedFilesOption = Annotated[
    OffloadedFiles | None,
    typer.Option("--offloaded-files", help="Keep or delete the offloaded files. Default: as the policy says."),
]


@dataclass(frozen=True)
class NamespaceOptions:
    """The options that select a stream namespace and its cluster."""

    cluster: ClusterOptions
    namespace: NamespaceOption = DEFAULT_NAMESPACE

    def target(self) -> str:
        """Describe the namespace and its metadata store, to show the user what a destructive command will affect. Exits
        if the environment and `--conf` select different clusters."""
        return f"{self.namespace} at {self.cluster.target()}" if self.namespace.startswith("/") else self.namespace

    def describe(self, name: str) -> str:
        return f"stream {name} in {self.target()}"

    def run(self, work: Callable[[Namespace, Runtime], Awaitable[T]], *, create: bool = False, doing: str = "") -> T:
        """Open the stream namespace that the options select, run `work` on it and return the result.

        - `create`: create the namespace if it does not exist.
        - `doing`: shown with a spinner on a terminal meanwhile.
        """

        async def main(runtime: Runtime) -> T:
            async with self._opened(runtime, create) as namespace:
                with activity(doing) if doing else contextlib.nullcontext():
                    return await work(namespace, runtime)

        return execute(main)

    @contextlib.asynccontextmanager
    async def _opened(self, runtime: Runtime, create: bool) -> AsyncIterator[Namespace]:
        async with contextlib.AsyncExitStack() as stack:
            client = None
            if self.namespace.startswith("/") or self.cluster.explicit:
                client = (await stack.enter_async_context(open_session(runtime, self.cluster, Access.CLIENT))).client
            opening = open_namespace(
                self.namespace, client=client, create=create, config=self.cluster.client_settings(), runtime=runtime
            )
            try:
                yield await stack.enter_async_context(opening)
            except NamespaceNotBoundError as error:
                cause = str(error).removesuffix(": open the namespace with create=True")
                raise NamespaceNotBoundError(
                    f"{cause}: check the URI, or run `bookkeeper stream create NAME`"
                ) from None


def print_rows(columns: Sequence[str], rows: Sequence[Sequence[object]], as_json: bool) -> None:
    """Print a table, or a JSON list with an object for each row."""
    if as_json:
        print_json([dict(zip(columns, row, strict=True)) for row in rows])
    else:
        print_table(None, columns, rows)


async def announce_wait(namespace: Namespace, name: str, seconds: float = 30.0) -> None:
    """Print a notice if the command is about to wait for another writer's lock."""
    if (owner := await namespace.context.writer_of(name)) is not None and seconds:
        print_notice(f"waiting up to {seconds:g} s for {owner}, which is writing to {name}")


def ledger_text(segment: SegmentMetadata) -> str:
    """Return the id of the ledger that holds a segment, or nothing if compaction has emptied it."""
    return "" if segment.stored_ledger_id is None else str(segment.stored_ledger_id)


def number_text(segment: SegmentMetadata) -> str:
    """Return a segment's number, or the numbers that a merged one stands for."""
    return str(segment.number) if segment.merged is None else f"{segment.number} to {segment.last_number}"


def compaction_text(done: Compacted) -> str:
    """Summarise a compaction in one line."""
    return (
        f"compacted {counted(done.segments, 'segment')}, removed {counted(done.removed, 'record')}, deleted "
        f"{counted(len(done.deleted), 'replaced ledger')}"
    ) + (f", merged {counted(done.merged, 'segment')}" if done.merged else "")


def compaction_json(done: Compacted) -> dict[str, object]:
    """Summarise a compaction for `--json`."""
    sizes = {"bytes_read": done.bytes_read, "bytes_written": done.bytes_written}
    sizes |= {"merged": done.merged, "bytes_merged": done.bytes_merged}
    return {"segments": done.segments, "removed": done.removed, **sizes, "deleted_ledgers": list(done.deleted)}


def deletion_question(what: str, files: OffloadedFiles | None) -> str:
    """Ask whether to delete a stream or topic. `files` is None if it has no offloaded files."""
    if files is OffloadedFiles.KEEP:
        return f"Delete {what} and all its records, except for its offloaded files?"
    return f"Delete {what} and all its records{'' if files is None else ', including its offloaded files'}?"


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def parse_position(text: str) -> DLSN:
    """Parse any text form of a stream position. Ends the command if the text is invalid."""
    try:
        return DLSN.parse(text)
    except SegmentFormatError:
        fail(
            f"{text!r} is not a stream position: expected SEGMENT/ENTRY/SLOT, as `stream read --json` prints it",
            EXIT_USAGE,
        )
