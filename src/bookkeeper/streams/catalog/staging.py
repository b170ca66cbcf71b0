"""Tracks *staging runs*: sets of ledgers written to be published (appended to streams) later (spec streams §15.7).

    <namespace>/.sinks/<sink>/staging/<epoch>-<run>      {"query": "...", "state": "open", "time": ms, "v": 1}
      <ledger, 18 digits>                                a *token*: the creator's id, which the ledger must also have
      part-<6 digits>                                    the segments of one step of a publish that takes several

The run's state applies to all its ledgers. Tokens can be added only while it is open. Publishing makes it *taken* and
clean-up makes it *swept*, both by compare-and-set, so a late publisher and the garbage collector never both succeed.

A token is written before its ledger is created, so no crash leaves a ledger without one. The creator then reads the run
again. A run ends before its tokens are collected, so either the collector finds the ledger, or the creator finds the
run ended and deletes it. Checking the token would not suffice: it may be deleted right afterwards. The transaction that
publishes a ledger deletes its token. Remaining tokens belong to failed or repeated attempts (`publishing.collecting`).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import StrEnum

from pydantic import SkipValidation

from ...errors import StreamConflictError, StreamMetadataError
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Delete, Node, RecordTree, Write
from ...metadata.versions import Version
from ...record_format import RecordFormat, Style
from ..errors import StagingLostError
from .records import delete_if_empty, delete_if_present

STAGING = "staging"
PART = "part-"


class RunState(StrEnum):
    OPEN = "open"
    TAKEN = "taken"
    """Published, or committed to being published."""
    SWEPT = "swept"
    """Abandoned: its ledgers are deleted."""


@dataclass(frozen=True, slots=True)
class Run:
    """The stored state of a staging run."""

    path: str
    state: RunState
    time: int
    """The last heartbeat, in milliseconds since 1970."""
    query: SkipValidation[str | None]
    """The id of the job that writes the run, such as a Spark query, or None if the job has given none."""
    version: Version

    @property
    def epoch(self) -> int:
        """The number of the sink's batch that the run writes."""
        record_name = self.path.rpartition("/")[2]
        return int(record_name.partition("-")[0])

    @property
    def name(self) -> str:
        return self.path.rpartition("-")[2]


_FORMAT = RecordFormat(Run, "run record", Style.SORTED, StreamMetadataError, transient=["path", "version"])


def run_path(sink_path: str, epoch: int, name: str) -> str:
    return f"{sink_path}/{STAGING}/{epoch}-{name}"


def token_path(run_path: str, ledger_id: int) -> str:
    return f"{run_path}/{ledger_id:018d}"


def part_path(run_path: str, part: int) -> str:
    return f"{run_path}/{PART}{part:06d}"


def encode_run(run: Run) -> bytes:
    return _FORMAT.encode(run)


def _decode_run(path: str, node: Node | None) -> Run:
    """Parse a run's record. Raises `StagingLostError` if it is missing, and `StreamMetadataError` if it is damaged."""
    if node is None:
        raise StagingLostError(f"run {path} no longer exists: it was published or abandoned")
    unstored_fields = {"path": path, "version": node.version}
    with _FORMAT.decoding(node.data, path, **unstored_fields) as run:
        # This validates the record's name: `run.epoch` parses it, and raises `ValueError` unless it starts with a
        # number. `decoding` turns a `ValueError` in this block into a `StreamMetadataError`.
        if run.epoch < 0:
            raise ValueError("it has no epoch")
        return run


async def _require_run(tx: TreeTransaction, path: str) -> Run:
    """Like `load_run`, but the commit fails if the run changes."""
    return _decode_run(path, await tx.get(path))


def _require_open(run: Run) -> Run:
    if run.state is not RunState.OPEN:
        raise StagingLostError(f"run {run.path} is {run.state}: it can no longer be extended or published")
    return run


async def load_run(tree: RecordTree, path: str) -> Run:
    """Read a run. Raises `StagingLostError` if there is none, and `StreamMetadataError`."""
    return _decode_run(path, await tree.get(path, fresh=True))


async def open_run(tree: RecordTree, path: str) -> Run:
    """Like `load_run`, but also raise `StagingLostError` if the run was published or abandoned."""
    return _require_open(await load_run(tree, path))


async def begin_run(tree: RecordTree, path: str, query: str | None, now_ms: int, *, exist_ok: bool = False) -> None:
    """Create an open run. If it exists already, raise `StreamConflictError` unless `exist_ok` is set.

    `query` identifies the writing job, so that clean-up can abandon the run once that job has committed its epoch.
    `now_ms` is the run's first heartbeat.
    """

    async def create(tx: TreeTransaction) -> None:
        if await tx.get(path) is None:
            run = Run(path, RunState.OPEN, now_ms, query, version=0)  # the version is not stored
            tx.put(path, encode_run(run))
        elif not exist_ok:
            raise StreamConflictError(f"run {path} already exists")

    await transact(tree, create)


async def beat(tree: RecordTree, path: str, now_ms: int, after_ms: float = 0.0) -> None:
    """Record that a run is alive, unless that was done in the last `after_ms`. Raises `StagingLostError`."""

    async def store(tx: TreeTransaction) -> None:
        run = _require_open(await _require_run(tx, path))
        if now_ms - run.time >= after_ms:
            tx.put(path, encode_run(replace(run, time=now_ms)))

    await transact(tree, store)


async def reset_heartbeat(tree: RecordTree, run: Run, now_ms: int) -> None:
    """Set a run's heartbeat to now, unless the run has changed since it was read.

    This is for a heartbeat that a wrong clock has put in the future, and that would keep the run from expiring.
    """

    async def store(tx: TreeTransaction) -> None:
        node = await tx.get(run.path)
        if node is not None and node.version == run.version:
            tx.put(run.path, encode_run(replace(run, time=now_ms)))

    await transact(tree, store)


async def abandon_run(tree: RecordTree, path: str, expected: Version | None = None) -> bool:
    """End an open run so that its ledgers can be deleted, and return whether this call has done that.

    `expected` is the version at which the caller found the run abandoned. If that has changed, as after a heartbeat,
    the run stays as it is. None ends the run whatever its version is.
    """

    async def abandon(tx: TreeTransaction) -> bool:
        node = await tx.get(path)
        if node is None:
            return False
        run = _decode_run(path, node)
        has_changed = expected is not None and run.version != expected
        if has_changed or run.state is not RunState.OPEN:
            return False
        tx.put(path, encode_run(replace(run, state=RunState.SWEPT)))
        return True

    return await transact(tree, abandon)


def take_run(tx: TreeTransaction, run: Run) -> None:
    """End a run in the transaction that commits its publish. The commit fails if the run has changed."""
    tx.include(Write(run.path, encode_run(replace(run, state=RunState.TAKEN)), run.version))


async def delete_run(tree: RecordTree, path: str) -> None:
    """Delete an ended run, unless it still has tokens or parts."""
    await delete_if_empty(tree, path)


async def add_token(tree: RecordTree, run_path: str, ledger_id: int, creator_id: bytes = b"") -> None:
    """Record the id of a ledger that is about to be created for a run. Raises `StagingLostError` if the run has ended.

    Clean-up deletes the ledger only if its metadata has `creator_id`. An empty one matches any ledger.
    """
    path = token_path(run_path, ledger_id)

    async def create(tx: TreeTransaction) -> None:
        await tx.prefetch([run_path, path])
        run = await _require_run(tx, run_path)  # the commit fails if the run ends meanwhile
        _require_open(run)
        tx.put(path, creator_id)

    await transact(tree, create)


def take_tokens(tx: TreeTransaction, run_path: str, ledger_ids: Iterable[int]) -> None:
    """Delete the tokens of ledgers that become segments. The commit fails if clean-up has deleted one already."""
    for ledger_id in ledger_ids:
        tx.include(Delete(token_path(run_path, ledger_id)))


async def delete_token(tree: RecordTree, run_path: str, ledger_id: int) -> None:
    """Delete the token of a ledger that is gone, or was never created."""
    await delete_if_present(tree, token_path(run_path, ledger_id))


async def add_part(tree: RecordTree, run_path: str, number: int, data: bytes) -> None:
    """Store the segments of one step of a publish, unless they are stored already. Raises like `load_run`."""

    async def create(tx: TreeTransaction) -> None:
        # `make` creates missing parents. Without this check, it could recreate a deleted run as an unreadable record.
        await _require_run(tx, run_path)
        tx.make(part_path(run_path, number), data)

    await transact(tree, create)


async def delete_part(tree: RecordTree, run_path: str, name: str) -> None:
    await delete_if_present(tree, f"{run_path}/{name}")
