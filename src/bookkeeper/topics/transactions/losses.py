"""Loads a coordinator's log, and repairs its transactions if records of it were given up (spec broker §10).

No epoch or serial number may be issued twice. A producer learns neither before its notice is written, so a notice can
replace the lost changes. It may lack only a decision, which no reader has then seen, so an open one is aborted. An id
without a notice has nothing unfinished, but its numbers are unknown, so its producer id is retired.

The repair is idempotent, and the mark of the loss is cleared only once it is durable.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import count

from ...runtime.steps import in_steps
from ...streams.catalog.streams import DROPPED, RECOVERED, note_repaired, note_unrepaired
from ...streams.formats.transactions import Transaction
from ...streams.operations import Streams
from ..catalog import Topics
from ..groups import (
    Change,
    Replayed,
    StoredGroup,
    apply_change,
    apply_transactions,
    encode_change,
    end_change,
    partition_of_group,
    replay,
)
from ..partition_writer import GroupLogWriter
from ..topic import OFFSETS_TOPIC
from . import rules
from .restoring import complete_notices

log = logging.getLogger(__name__)


async def load_log(
    namespace: Streams, writer: GroupLogWriter, observe: Callable[[Change], None] = lambda _: None
) -> Replayed:
    """Like `replay`, for the owner of the log, which must not have served any request yet."""
    has_snapshot = False

    def note(change: Change) -> None:
        nonlocal has_snapshot
        has_snapshot |= "snapshot" in change
        observe(change)

    state = await replay(namespace, writer.paths.name, note)
    mark, notices = await namespace.context.tree.get_fresh([writer.paths.reused, namespace.context.notices.root])
    causes = mark.data.split() if mark is not None else []
    is_marked = DROPPED in causes
    if RECOVERED in causes:
        await _retire_producers(namespace, writer, state)
        await writer.commit(note_unrepaired(writer.paths) if is_marked else note_repaired(writer.paths))
    has_start = has_snapshot or state.first_segment == 1
    if (notices is not None or state.transactions) and (mark is not None or not has_start):
        await _repair(namespace, writer, state, is_marked=is_marked, ever_dropped=mark is not None)
    elif is_marked:
        await writer.commit(note_repaired(writer.paths))
    return state


async def _store(writer: GroupLogWriter, state: Replayed, change: Change) -> None:
    apply_change(state.groups, change)
    apply_transactions(state.transactions, change)
    await asyncio.gather(*map(writer.append, encode_change(change)))


async def _retire_producers(namespace: Streams, writer: GroupLogWriter, state: Replayed) -> None:
    """Retire every producer in the log of a site that has started from the bucket (spec sites §6)."""
    if not state.transactions:
        return
    await complete_notices(namespace)
    now_ms = namespace.context.ledgers.clock.cached().latest
    async for some in in_steps([*state.transactions.values()]):
        await _store(writer, state, {"transactions": [rules.retire(each, now_ms) for each in some]})


async def _repair(
    namespace: Streams, writer: GroupLogWriter, state: Replayed, *, is_marked: bool, ever_dropped: bool
) -> None:
    def is_own(name: str) -> bool:
        return logs.stream(partition_of_group(name, logs.partitions)) == writer.paths.name

    store = partial(_store, writer, state)
    await complete_notices(namespace)
    logs = (await Topics(namespace).stored())[OFFSETS_TOPIC]
    notices = {each.producer_id: each for each in await namespace.context.notices.all()}
    ids, now_ms = state.transactions, namespace.context.ledgers.clock.cached().latest
    own = [notices[each] for each in sorted(notices, reverse=True) if is_own(notices[each].name)]
    newer = [*_newer(own, ids, is_own)]
    if not (newer or is_marked):
        return
    log.warning(
        "%s has lost records: aborting the transactions that they may have decided. Restart the producers that fail, "
        "and take a new metadata backup",
        writer.paths.name,
    )
    if ever_dropped and not is_marked:  # release 0.5.0 drops segments without the mark
        await writer.commit(note_unrepaired(writer.paths))
    await store({"transactions": [rules.after_loss(each, now_ms, has_notice=True) for each in newer]})
    if not ever_dropped:  # only its start was truncated, so the other states are current
        return
    async for some in in_steps([*ids.values()]):
        repaired = (rules.after_loss(each, now_ms, has_notice=each.producer_id in notices) for each in some)
        await store({"transactions": [each for each in repaired if each != ids[each.name]]})
    for change in [*_doubtful_offsets(state.groups, notices)]:
        await store(change)
    await writer.commit(note_repaired(writer.paths))


def _newer(
    notices: list[Transaction], logged: Mapping[str, Transaction], is_own: Callable[[str], bool]
) -> Iterator[Transaction]:
    """Yield the notices that the log lacks, given by descending producer id.

    An unfinished one whose transactional id has a newer producer gets another name in the same log.
    """
    found: dict[str, Transaction] = {}
    for notice in notices:
        name, known = notice.name, found.get(notice.name) or logged.get(notice.name)
        if known is not None and known.producer_id > notice.producer_id:
            if not notice.is_unfinished:
                continue
            name = next(filter(is_own, (f"{notice.name}.lost-{notice.producer_id}-{each}" for each in count())))
            known = logged.get(name)
        if known is None or rules.progress(notice) > rules.progress(known):
            found[name] = notice._replace(name=name)
            yield found[name]


def _doubtful_offsets(groups: Mapping[str, StoredGroup], notices: Mapping[int, Transaction]) -> Iterator[Change]:
    """Drop the pending offsets whose abort may have been lost. They would count as committed, and skip records."""
    for name, group in groups.items():
        for key in sorted({key for key, _ in group.pending}):
            if (notice := notices.get(key.producer_id)) is None or key.serial <= notice.last_aborted:
                yield end_change(name, key, committed=False)
