"""Mutations that only runs with `--hardening` or `--impatient` can detect. Each docstring names the broken rule."""

from __future__ import annotations

import asyncio
import contextlib
import struct
from typing import Any

import pytest

from bookkeeper.bookie import bookie as bookie_module
from bookkeeper.bookie import ledgers as bookie_ledgers
from bookkeeper.bookie.host import disks as bookie_disks
from bookkeeper.bookie.journal import retention
from bookkeeper.bookie.journal.capacity import Capacity
from bookkeeper.bookie.journal.last_mark import LogMark
from bookkeeper.bookie.server import journaled as bookie_journaled
from bookkeeper.bookie.server.limits import Limits
from bookkeeper.bookie.server.read_queue import ReadQueue
from bookkeeper.bookie.storage import flusher, partition
from bookkeeper.client import client as client_module
from bookkeeper.client.adds.gate import AppendGate
from bookkeeper.client.adds.last_copies import finish_copies
from bookkeeper.client.adds.pipeline import AddPipeline
from bookkeeper.client.placement import bookie_watcher as client_bookies
from bookkeeper.client.placement import locations
from bookkeeper.client.reader import LedgerReader
from bookkeeper.client.wire.add_channel import AddRoute
from bookkeeper.errors import ClientClosedError
from bookkeeper.metadata.formats import cookie
from bookkeeper.quorum.ensemble import GiveUp
from bookkeeper.runtime import awake
from bookkeeper.runtime.api import DiskUsage
from bookkeeper.runtime.waiting.wait_queue import OneByOne
from tests.simulator.workloads.ledgers.configuration import CANCELLING
from tests.simulator.world.keyvalue import KeyValueState

from .registry import Stage, mutation
from .searches import Seeds

PROGRAMS = {"writers": 2, "followers": 2, "browsers": 1, "readers": 1}
BURSTS = {"hardening": True, "calm": True, "flavours": ("plain",), "programs": {"writers": 3}, "fault_count": 12}
HARSH = {"hardening": True, "calm": False, "programs": PROGRAMS}
HOSTILE = {**HARSH, "fault_count": 0, "programs": {**PROGRAMS, "hostiles": 3}}
IMPATIENT = {"programs": CANCELLING}
CHANGES = ("kill bookie", "power off bookie", "isolate bookie", "cut all off from store", "store refuses")
RESTARTS = ("kill bookie", "isolate bookie", "stop bookie cleanly", "expire session", "kill client")

# --- clients ---


@mutation(
    Seeds(
        hardening=True,
        calm=False,
        faults=("store loses requests", "store loses answers"),
        fault_count=8,
        programs={"claimers": 6},
    )
)
def claims_leave_no_token(monkeypatch: pytest.MonkeyPatch) -> None:
    """A reserved ledger has one writer."""
    original = client_module.replace  # type: ignore[attr-defined]

    def replace(value: Any, **changes: Any) -> Any:
        return original(value, **{**changes, **({"ctoken": 0} if "ctoken" in changes else {})})

    monkeypatch.setattr(client_module, "replace", replace)


@mutation(Seeds(**BURSTS), stage=Stage.RARE)
def late_ticks_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client's own pause does not count towards timeouts."""

    def tick(self: awake.AwakeClock) -> None:
        """Count every interval that has elapsed, including those of a pause."""
        self._timer = None
        late = self._runtime.now() - self._due
        self.tick += 1 + int(late / self.interval)
        self.start()
        self.on_tick()

    monkeypatch.setattr(awake.AwakeClock, "_tick", tick)


@mutation(Seeds(faults=("narrow links of client",), client_settings={"addEntryTimeoutSec": 1}, **BURSTS))
def adds_expire_although_responses_arrive(monkeypatch: pytest.MonkeyPatch) -> None:
    """Adds do not time out while their bookie keeps responding."""

    def overdue(self: AddRoute, tick: int, moving_since: float, timeout: float) -> bool:
        return tick - self.waits_since >= timeout

    monkeypatch.setattr(AddRoute, "overdue", overdue)


@mutation(Seeds(hardening=True, calm=True, flavours=("advanced",)))
def gap_filling_writes_wait_for_capacity(monkeypatch: pytest.MonkeyPatch) -> None:
    """A write that fills a gap does not wait for capacity."""
    monkeypatch.setattr(AppendGate, "_awaited", lambda self, entry_id: False)


@mutation(Seeds(faults=CHANGES, fault_count=12, **IMPATIENT), stage=Stage.RARE)
def cancelled_ensemble_changes_are_not_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every outcome of an ensemble change is reported."""
    original = AddPipeline.carry_out

    def carry_out(self: AddPipeline, decision: Any) -> None:
        task = asyncio.current_task()
        told = isinstance(decision, GiveUp) and decision.code == ClientClosedError.code
        if not (told and task is not None and "ensemble change" in task.get_name()):
            original(self, decision)

    monkeypatch.setattr(AddPipeline, "carry_out", carry_out)


@mutation(Seeds(**IMPATIENT))
def cancelled_opens_leave_their_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    """An open that is cancelled leaves nothing behind."""
    original = LedgerReader.close

    async def close(self: LedgerReader) -> None:
        task = asyncio.current_task()
        if task is None or not task.cancelling():
            await original(self)

    monkeypatch.setattr(LedgerReader, "close", close)


@mutation(Seeds(**IMPATIENT))
def cancelled_closes_are_never_finished(monkeypatch: pytest.MonkeyPatch) -> None:
    """A close of the client that is cancelled can be finished."""

    async def close(self: client_module.BookKeeper) -> None:
        if self.context.closed:
            return
        self.context.closed = True
        self._slow.close()
        await finish_copies(self.context, self._bookies)
        await self._bookies.close()
        await self._tasks.close()
        await self._driver.close()

    monkeypatch.setattr(client_module.BookKeeper, "close", close)


@mutation(Seeds(faults=RESTARTS, fault_count=12, **HARSH), stage=Stage.MANUAL)
def errors_end_the_watch_of_bookies(monkeypatch: pytest.MonkeyPatch) -> None:
    """A resolver's error fails one lookup, not the watch."""
    for module in (client_bookies, locations):
        monkeypatch.setattr(module, "guarded", lambda what: contextlib.nullcontext())

    async def look_up(self: locations.Locations, resolver: Any, bookies: Any) -> None:
        hosts = {bookie: host for bookie in bookies if (host := await self._host(bookie)) is not None}
        if hosts:
            await resolver.resolve(list(hosts.values()))

    monkeypatch.setattr(locations.Locations, "_look_up", look_up)


# --- bookies among hostile peers ---


@mutation(Seeds(**HOSTILE), stage=Stage.RARE)
def parked_reads_count_for_all(monkeypatch: pytest.MonkeyPatch) -> None:
    """One peer's queued reads do not use up the others' capacity."""
    original = ReadQueue.submit
    queues: dict[Any, dict[ReadQueue, None]] = {}

    def submit(self: ReadQueue, ledger_id: int, job: Any) -> bool:
        every = queues.setdefault(self._slots, {})  # `_slots` identifies the bookie
        every[self] = None
        if sum(queue.queued for queue in every) + job.requests > 400:
            return False
        return original(self, ledger_id, job)

    monkeypatch.setattr(ReadQueue, "submit", submit)


@mutation(Seeds(**HOSTILE))
def buffered_responses_are_unbounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unread responses are bounded. MU-37."""
    monkeypatch.setattr(Limits, "_reclaim_memory", lambda self: None)


@mutation(Seeds(**HOSTILE))
def keys_of_any_size_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    """The memory kept for each ledger is bounded. BI-26."""
    monkeypatch.setattr(bookie_ledgers, "MAX_MASTER_KEY", 1 << 20)
    monkeypatch.setattr(bookie_journaled, "MAX_LAC_BODY", 1 << 20)


@mutation(Seeds(**HOSTILE))
def journal_waiters_wake_each_other_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    """A waiter that the journal admits has capacity there."""
    monkeypatch.setattr(Capacity, "has", lambda self, size: not self._waiters.busy and self._fits(size))


@mutation(Seeds(**{**HOSTILE, "settings": {"maxAddsInProgressLimit": 1}}), stage=Stage.RARE)
def woken_waiters_break_the_chain(monkeypatch: pytest.MonkeyPatch) -> None:
    """A permit that a woken waiter does not take goes to the next."""

    def end_iteration(self: OneByOne[Any]) -> None:
        self._running = False

    monkeypatch.setattr(OneByOne, "_end_iteration", end_iteration)


# --- disks ---


@mutation(Seeds(faults=("index is full", "ledger disk is full"), fault_count=6, **HARSH))
def no_space_is_fatal(monkeypatch: pytest.MonkeyPatch) -> None:
    """A full index does not stop the bookie. BI-18."""
    for module in (partition, flusher):
        monkeypatch.setattr(module, "NO_SPACE", ())


@mutation(
    Seeds(
        faults=("swap directories",),
        engine="DbLedgerStorage",
        fault_count=6,
        settings={"journalDirectories": "/journal1,/journal2", "ledgerDirectories": "/ledgers1,/ledgers2"},
        **HARSH,
    )
)
def directories_may_change_places(monkeypatch: pytest.MonkeyPatch) -> None:
    """The order of directories is verified. BI-20. Both the cookies and the directories' labels record the order."""
    monkeypatch.setattr(cookie, "verify_places", lambda master, other: None)
    monkeypatch.setattr(bookie_module, "check_mounts", lambda *_: [])


@mutation(Seeds(faults=("lose a mount", "kill bookie"), fault_count=8, settings={"diskCheckInterval": 500}, **HARSH))
def lost_mounts_are_recreated(monkeypatch: pytest.MonkeyPatch) -> None:
    """A lost mount stops the bookie. DF-11."""

    def measure(files: Any, roots: Any, stamped: bool = True) -> dict[str, DiskUsage | OSError]:
        for root in roots:
            files.makedirs(bookie_disks.current(root))
        return {root: DiskUsage(1 << 40, 1 << 39, 1) for root in roots}

    monkeypatch.setattr(bookie_disks, "measure", measure)


@mutation(Seeds(faults=("flip a bit of a mark",), fault_count=12, quorums=(3, 3, 2), **HARSH))
def corrupt_marks_are_trusted(monkeypatch: pytest.MonkeyPatch) -> None:
    """A corrupt mark is ignored. BI-22."""

    def decode(cls: type[LogMark], data: bytes) -> LogMark | None:
        return cls(*struct.unpack_from(">qq", data)) if len(data) >= 16 else None

    monkeypatch.setattr(LogMark, "decode", classmethod(decode))
    monkeypatch.setattr(retention, "is_plausible", lambda files, directory, mark: True)


@mutation(Seeds(faults=("flip a bit of an index log",), fault_count=8, quorums=(3, 3, 2), **HARSH))
def damaged_index_logs_are_cut_short(monkeypatch: pytest.MonkeyPatch) -> None:
    """A corrupt index log is not taken for a torn write. BI-22."""

    def truncate_log(self: KeyValueState, path: str, batch: int) -> None:
        self.durable = dict(self.base)
        self.forget_unsynced()
        for changes in self.log[:batch]:
            self.apply(changes)
        self.durable, self.damaged_at = dict(self.values), None

    monkeypatch.setattr(KeyValueState, "found_damage", truncate_log)
