"""Finds the open transactions at which readers of committed records wait."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from ...runtime.concurrency import gather_bounded
from ...streams.operations import Streams
from ...streams.stream import Stream
from ..catalog import CONCURRENT_STREAMS
from ..offsets import end_offset


class Blockage(NamedTuple):
    stream: str
    transactional_id: str
    offset: int
    """The last stable offset, at which the transaction has its first record."""
    records: int
    """The records from there on, including the transaction's own."""

    def __str__(self) -> str:
        records = "1 record" if self.records == 1 else f"{self.records:,} records"
        holder = f"the open transaction of {self.transactional_id!r}"
        return f"{holder} holds back {records} of {self.stream}, from offset {self.offset} on"


async def find_blockages(namespace: Streams, streams: Iterable[str]) -> list[Blockage]:
    """Return the oldest unfinished transaction of each stream that has one. Reads only the streams that they name."""
    unfinished = {each.key: each for each in await namespace.context.notices.all() if each.is_unfinished}
    participants = [one for each in unfinished.values() for one in each.participants]
    named = {name for one in participants for name in (one.name, f"{one.name}/{one.partition}")}

    async def find(stream: str) -> Blockage | None:
        history = (await Stream.load(namespace.context, stream)).history
        segments = await history.with_sequence_ids(await history.ends())
        found = await history.first_undecided(segments)
        if found is None or found.key not in unfinished:
            return None
        records = await end_offset(history, segments) - found.offset
        return Blockage(stream, unfinished[found.key].name, found.offset, records) if records > 0 else None

    return [*filter(None, await gather_bounded(find, [each for each in streams if each in named], CONCURRENT_STREAMS))]
