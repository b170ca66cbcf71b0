"""`Namespace.transactions`: lists and ends Kafka's transactions, also without a broker (spec broker §10.5)."""

from __future__ import annotations

import asyncio
import builtins
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

from ...errors import BookKeeperError, IncorrectParameterError, StreamStateError
from ...streams.dlsn import DLSN
from ...streams.formats.transactions import GROUP, State, Transaction
from ...streams.operations import Streams
from ..catalog import LOCK_SECONDS, Topics
from ..groups import Change, encode_change, end_change, partition_of_group
from ..members import read_brokers
from ..partition_writer import GroupLogWriter
from ..topic import OFFSETS_TOPIC
from .aborts import NOTHING, Aborts, hide_unattended, stream_of
from .coordinator import TransactionCoordinator
from .losses import load_log
from .restoring import complete_notices

log = logging.getLogger(__name__)

ABORT_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class TransactionInfo:
    """An unfinished transaction, as listed by `TransactionAdmin.list`."""

    transactional_id: str
    state: str
    """`open` or `aborting`."""
    age: float
    """The seconds since it entered this state."""
    timeout: float
    """The age in seconds at which an open one is aborted."""
    partitions: Sequence[str]
    """Those in which readers may be waiting for it, as `TOPIC/NUMBER`."""
    groups: Sequence[str]


class TransactionAdmin:
    """The unfinished Kafka transactions of a namespace. No call needs a running broker."""

    def __init__(self, namespace: Streams) -> None:
        self._namespace = namespace

    async def list(self) -> builtins.list[TransactionInfo]:
        """Return the transactions that are open or being aborted, oldest first."""
        found = sorted(await _unfinished(self._namespace), key=lambda each: each.time_ms)
        clock = await self._namespace.context.ledgers.clock.read() if found else None
        now_ms = self._namespace.context.runtime.wall_ms() if clock is None else clock.latest
        return [
            TransactionInfo(
                each.name,
                "open" if each.state is State.OPEN else "aborting",
                max(now_ms - each.time_ms, 0) / 1000,
                each.timeout_ms / 1000,
                [f"{one.name}/{one.partition}" for one in each.participants if one.partition != GROUP],
                [one.name for one in each.participants if one.partition == GROUP],
            )
            for each in found
        ]

    async def abort(self, transactional_id: str) -> None:
        """Abort a producer's open transaction, which discards its records and offsets. Its commit then fails.

        Raises `IncorrectParameterError` if it has none; `StreamStateError` if the abort is stored, but not finished.
        """
        namespace, name = self._namespace, transactional_id
        if (seen := next((each for each in await _unfinished(namespace) if each.name == name), None)) is None:
            raise IncorrectParameterError(f"{name!r} has no open transaction; see `bookkeeper transaction list`")
        async with _coordinator(namespace, await _log_of(namespace, name)) as coordinator:
            if (current := coordinator.stored[name]).state is State.OPEN and current.key == seen.key:
                coordinator.abort(name)
            elif current.producer_id == seen.producer_id and current.last_aborted != seen.serial:
                raise IncorrectParameterError(f"the transaction of {name!r} has just been committed")
            await coordinator.publish(name)
        await finish_unattended(namespace)
        with suppress(TimeoutError):
            async with (
                asyncio.timeout(ABORT_SECONDS),
                aclosing(namespace.context.notices.watch(seen.producer_id)) as notices,
            ):
                async for notice in notices:
                    if notice is None or notice.key != seen.key or not notice.is_unfinished:
                        return
        raise StreamStateError(
            f"the transaction of {name!r} is aborted, but still delays readers; run `bookkeeper doctor`"
        )


async def finish_unattended(namespace: Streams) -> None:
    """Unless a broker runs, publish the decided transactions, and abort the overdue ones."""
    await complete_notices(namespace)
    if await read_brokers(namespace):
        return
    for stream in sorted({await _log_of(namespace, each.name) for each in await _unfinished(namespace)}):
        async with _coordinator(namespace, stream) as coordinator:
            await coordinator.abort_overdue()
            for each in await _unfinished(namespace):
                await coordinator.publish(each.name)
            for each in (aborting := [each for each in coordinator.unfinished if each.is_aborting]):
                await coordinator.publish(each.name)
                await coordinator.announce_abort(each)
        for each in aborting:
            await _hide(namespace, each)
        if aborting:
            async with _coordinator(namespace, stream) as coordinator:
                await asyncio.gather(*(coordinator.finished(each.name) for each in aborting))


async def _hide(namespace: Streams, aborted: Transaction) -> None:
    """Do the work of an abort's participants."""
    aborts, catalog = Aborts(namespace), Topics(namespace)
    if (abort := await aborts.get(aborted.key)) is None:
        return
    for each in abort.waiting:
        span = NOTHING
        try:
            if each.partition == GROUP:
                async with _writer(namespace, await _log_of(namespace, each.name)) as writer:
                    await _append(writer, end_change(each.name, aborted.key, committed=False))
            elif (stream := await stream_of(namespace, catalog, each)) is not None:
                span = await hide_unattended(stream, aborted.key, LOCK_SECONDS)
            await aborts.report(abort, [(each, span)])
        except BookKeeperError as error:
            log.warning("cannot yet abort the transaction of %r in %s: %s", aborted.name, each.name, error)


async def _unfinished(namespace: Streams) -> list[Transaction]:
    return [each for each in await namespace.context.notices.all() if each.is_unfinished]


async def _log_of(namespace: Streams, name: str) -> str:
    logs = (await Topics(namespace).stored())[OFFSETS_TOPIC]
    return logs.stream(partition_of_group(name, logs.partitions))


def _append(writer: GroupLogWriter, change: Change) -> asyncio.Future[DLSN]:
    return [writer.append(each) for each in encode_change(change)][-1]


@asynccontextmanager
async def _writer(namespace: Streams, stream: str) -> AsyncIterator[GroupLogWriter]:
    writer = await GroupLogWriter.open(namespace, stream)
    try:
        yield writer
    finally:
        await writer.close()


@asynccontextmanager
async def _coordinator(namespace: Streams, stream: str) -> AsyncIterator[TransactionCoordinator]:
    async with _writer(namespace, stream) as writer:
        stored = (await load_log(namespace, writer)).transactions
        await namespace.context.ledgers.clock.read(fresh=True)
        coordinator = TransactionCoordinator(namespace, stored, writer, partial(_append, writer))
        try:
            await coordinator.start()
            yield coordinator
        finally:
            await coordinator.close()
