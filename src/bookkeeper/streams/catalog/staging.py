"""Tracks *staging runs*: sets of ledgers written to be published (appended to streams) later (spec streams §15.7).

    <namespace>/.sinks/<sink>/staging/<epoch>-<run>      {"query": "...", "state": "open", "time": ms, "v": 1}
      <ledger, 18 digits>                                a token: the creator's id, which the ledger must also have
      part-<6 digits>                                    segments of a publish that takes several transactions

The run's state applies to all its ledgers. Tokens can be added only while it is open. Publishing makes it *taken* and
clean-up makes it *swept*, both by compare-and-set, so a late publisher and the garbage collector never both succeed.

A token is written before its ledger is created, so no crash leaves a ledger without one. The creator then reads the run
again. A run ends before its tokens are collected, so either the collector finds the ledger, or the creator finds the
run ended and deletes it. Checking the token would not suffice: it may be deleted right afterwards. The transaction that
publishes a ledger deletes its token. Remaining tokens belong to failed or repeated attempts (`collecting`).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum
from urllib.parse import quote

from pydantic import SkipValidation

from ...errors import NoSuchRecord, RecordChanged, RecordExists, StreamConflictError, StreamMetadataError
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Check, Create, Node, RecordTree, Write, parent_of
from ...metadata.versions import Version
from ...record_format import RecordFormat, Style
from ..errors import StagingLostError

SINKS = ".sinks"
STAGING = "staging"
PART = "part-"

MAX_ATTEMPTS = 100
"""Attempts at a compare-and-set that conflicts with other clients."""


class RunState(StrEnum):
    OPEN = "open"
    TAKEN = "taken"
    """Published, or committed to being published."""
    SWEPT = "swept"
    """Abandoned: its ledgers are deleted."""


@dataclass(frozen=True, slots=True)
class Run:
    """The stored state of a staging run: a set of ledgers written to be appended to streams together."""

    path: str
    state: RunState
    time: int
    """The last heartbeat, in milliseconds since 1970."""
    query: SkipValidation[str | None]
    version: Version

    @property
    def epoch(self) -> int:
        return int(self.path.rpartition("/")[2].partition("-")[0])

    @property
    def name(self) -> str:
        return self.path.rpartition("-")[2]

    def becoming(self, state: RunState) -> Write:
        """Return a conditional metadata write that moves this staging run to `state`."""
        return Write(self.path, encode_run(replace(self, state=state)), self.version)


_FORMAT = RecordFormat(Run, "run record", Style.SORTED, StreamMetadataError, transient=["path", "version"])


def sink_path(namespace: str, sink: str) -> str:
    """Return the path of the metadata node that records a sink's latest commit and holds its uncommitted writes."""
    return f"{namespace}/{SINKS}/{quote(sink, safe='')}"


def run_path(sink: str, epoch: int, name: str) -> str:
    """Return the metadata path that tracks the uncommitted ledgers of one attempt to write a sink's batch."""
    return f"{sink}/{STAGING}/{epoch}-{name}"


def token_path(run: str, ledger_id: int) -> str:
    return f"{run}/{ledger_id:018d}"


def part_path(run: str, part: int) -> str:
    return f"{run}/{PART}{part:06d}"


def encode_run(run: Run) -> bytes:
    return _FORMAT.encode(run)


async def load_run(tree: RecordTree, path: str) -> Run:
    """Read a staging run's metadata. Raises `StagingLostError` if there is none, `StreamMetadataError`."""
    return _decode_run(path, await tree.get(path, fresh=True))


def _decode_run(path: str, node: Node | None) -> Run:
    if node is None:
        raise StagingLostError(f"run {path} no longer exists: it was published or abandoned")
    with _FORMAT.decoding(node.data, path, path=path, version=node.version) as run:
        if run.epoch < 0:
            raise ValueError("it has no epoch")
        return run


async def begin_run(tree: RecordTree, sink: str, epoch: int, name: str, query: str | None, now_ms: int) -> Run:
    """Register and return a staging run: one attempt by a sink to write a batch. `sink` is the sink's metadata path.
    Raises `StreamConflictError` if the run already exists."""
    run = Run(run_path(sink, epoch, name), RunState.OPEN, now_ms, query, 0)
    for _ in range(MAX_ATTEMPTS):
        await tree.make(parent_of(run.path))
        try:
            return replace(run, version=await tree.create(run.path, encode_run(run)))
        except RecordExists:
            raise StreamConflictError(f"run {run.path} already exists") from None
        except NoSuchRecord:
            continue  # maintenance has removed the unused sink
    raise StreamConflictError(f"run {run.path} has too many concurrent changes; try again")


async def join_run(tree: RecordTree, sink: str, epoch: int, name: str, query: str | None, now_ms: int) -> Run:
    """Open or create a staging run, which tracks a write's uncommitted ledgers. Raises `StagingLostError` if ended."""
    try:
        return await begin_run(tree, sink, epoch, name, query, now_ms)
    except StreamConflictError:
        return await open_run(tree, run_path(sink, epoch, name))


async def open_run(tree: RecordTree, path: str) -> Run:
    """Return the metadata of a staged write. Raises `StagingLostError` if it was already committed or abandoned."""
    return _if_open(await load_run(tree, path))


def _if_open(run: Run) -> Run:
    if run.state is not RunState.OPEN:
        raise StagingLostError(f"run {run.path} is {run.state}: it can no longer be extended or published")
    return run


async def add_token(tree: RecordTree, path: str, ledger_id: int, mark: bytes = b"") -> None:
    """Record the id of a ledger that a staged write is about to create, so that the ledger can be deleted if the write
    is abandoned. Raises `StagingLostError`."""
    for _ in range(MAX_ATTEMPTS):
        run = await open_run(tree, path)
        try:
            await tree.commit((Check(path, run.version), Create(token_path(path, ledger_id), mark)))
            return
        except (RecordChanged, NoSuchRecord):
            continue
    raise StreamConflictError(f"run {path} has too many concurrent changes; try again")


async def beat(tree: RecordTree, path: str, now_ms: int, after_ms: float = 0.0) -> None:
    """Record that a staged write is alive, unless that was done in the last `after_ms`. Raises `StagingLostError`."""

    async def store(tx: TreeTransaction) -> None:
        if now_ms - (run := _if_open(_decode_run(path, await tx.get(path)))).time >= after_ms:
            tx.put(path, encode_run(replace(run, time=now_ms)))

    await transact(tree, store)
