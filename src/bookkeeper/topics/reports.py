"""The records in which brokers report what they cannot serve, for each other and for `doctor` (spec broker §6.5)."""

from __future__ import annotations

from typing import NamedTuple

from ..errors import StreamMetadataError
from ..metadata.tree import EphemeralNode
from ..record_format import RecordFormat
from ..streams.operations import Streams
from .members import age_rank
from .topic import DIRECTORY


class BrokerReport(NamedTuple):
    """A broker's current problems. A broker without any has a report only while another asks for a comparison."""

    address: str
    registration: str
    """The path of its registration. Empty while it has stepped aside."""
    failing: int
    """The number of partitions that it cannot serve, including those of the offsets topic."""
    reasons: dict[str, str]
    """Some of those partitions' streams, each with the cause."""
    reached: list[str]
    unreached: list[str]
    """The registered bookies that have not responded to it."""

    @property
    def is_cut_off(self) -> bool:
        return bool(self.unreached and (self.failing or not self.registration))

    def is_worse_than(self, other: BrokerReport) -> bool:
        """Return whether another broker reaches more of the bookies that both have tried."""
        return len({*self.unreached} & {*other.reached}) > len({*other.unreached} & {*self.reached})


_FORMAT = RecordFormat(BrokerReport, "broker report", error=StreamMetadataError)


class BrokerReports:
    """The reports of a namespace's brokers. All calls raise `MetadataError`."""

    def __init__(self, namespace: Streams) -> None:
        self.path = f"{namespace.path}/{DIRECTORY}/reports"
        self._tree = namespace.context.tree

    async def read(self) -> list[BrokerReport]:
        """Return the newest report of each broker."""
        listing = await self._tree.children(self.path, fresh=True)
        paths = [f"{self.path}/{name}" for name in sorted(listing.names if listing else (), key=age_rank)]
        reports = [_FORMAT.decode_or_none(node.data) for node in await self._tree.get_many(paths) if node is not None]
        return [*{each.address: each for each in reports if each is not None}.values()]

    async def add(self, report: BrokerReport) -> EphemeralNode:
        """Store a report, which lasts until it is released or the session ends."""
        await self._tree.make(self.path)
        return await self._tree.create_ephemeral(self.path, lambda each: f"report-{each:x}-", _FORMAT.encode(report))
