"""The records through which a restore, the bookies and a client roll a store forward (spec metadata §12.11).

They are below `roll-forward` in the cluster directory, and last until garbage collection resumes:

    state            the progress; it counts only together with the hold that it names
    baseline/<n>     what the backup knew of each stream
    found/<hash>     ids of the ledgers to examine, from the restore and from each bookie
    moved/<hash>     ids of the ledgers that a bookie holds although their metadata does not list it
    settled/<hash>   ids of the ledgers that are back in a stream, or may be deleted
    access/...       the machine's copy of the ACLs and users, if the restore found one
    report/<n>       the result
    lock             held by the client that does the work

Lists of ids only grow, so a repeated attempt examines everything that an interrupted one did.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field

from ...errors import CorruptMetadata, RecordExists, RecordRefused
from ...record_format import RecordFormat, Style
from ..api import Version, Versioned
from ..tree import RecordTree, parent_of

BASELINE, FOUND, MOVED, SETTLED, REPORT = "baseline", "found", "moved", "settled", "report"

ACCESS = "access/.kafka/credentials"
"""The gateway of every release hides the records with such a path from the roles `read` and `write`."""

PAGE_IDS = 10_000
PAGE_BYTES = 200_000


@dataclass(frozen=True, slots=True)
class RollForwardState:
    """The progress of rolling forward."""

    hold_ms: int
    done: bool = False
    needs_review: bool = False
    """Whether only the operator may end the hold."""
    displaced: list[str] | None = None
    """The paths of the backup's streams that have lost their names. None until all of them were moved."""
    bookies: list[str] = field(default_factory=list)
    """The bookies whose ledgers were examined."""
    new_topics: dict[str, list[str]] = field(default_factory=dict)
    """By namespace, the topics that the backup lacks."""


@dataclass(frozen=True, slots=True)
class _Ids:
    ids: list[int]


_STATE = RecordFormat(RollForwardState, "state of rolling forward", Style.COMPACT)
_IDS = RecordFormat(_Ids, "list of ledgers", Style.COMPACT)


class RollForwardRecords:
    """Reads and writes the records of one cluster. All calls raise `MetadataError`."""

    def __init__(self, tree: RecordTree, cluster_directory: str) -> None:
        self._tree = tree
        self._directory = f"{cluster_directory}/roll-forward"
        self.state_path = f"{self._directory}/state"
        self.lock_path = f"{self._directory}/lock"

    async def begin(self, state: RollForwardState) -> None:
        await self._tree.make(self.lock_path)
        await self._tree.create(self.state_path, _STATE.encode(state))

    async def state(self) -> Versioned[RollForwardState] | None:
        node = await self._tree.get(self.state_path, fresh=True)
        return None if node is None else Versioned(_STATE.decode(node.data, self.state_path), node.version)

    async def advance(self, state: RollForwardState, expected: Version) -> Versioned[RollForwardState]:
        return Versioned(state, await self._tree.write(self.state_path, _STATE.encode(state), expected))

    async def add_ids(self, name: str, ledger_ids: Iterable[int]) -> None:
        ids = sorted(ledger_ids)
        for start in range(0, len(ids), PAGE_IDS):
            data = _IDS.encode(_Ids(ids[start : start + PAGE_IDS]))
            await self._tree.make(f"{self._directory}/{name}")
            with suppress(RecordExists):
                await self._tree.create(f"{self._directory}/{name}/{hashlib.sha256(data).hexdigest()[:32]}", data)

    async def ids(self, name: str) -> set[int]:
        return {each for path, data in (await self._read(name)).items() for each in _IDS.decode(data, path).ids}

    async def put(self, name: str, data: bytes) -> None:
        """Store a value of any size. It is complete only once the state says so."""
        await self._delete(await self._pages(name))
        await self._tree.make(f"{self._directory}/{name}")
        packed = zlib.compress(data)
        for start in range(0, len(packed), PAGE_BYTES):
            await self._tree.create(f"{self._directory}/{name}/{start:012d}", packed[start : start + PAGE_BYTES])

    async def get(self, name: str) -> bytes:
        try:
            return zlib.decompress(b"".join((await self._read(name)).values()))
        except zlib.error as error:
            raise CorruptMetadata(f"{self._directory}/{name} is damaged ({error}); restore again") from None

    async def has(self, name: str) -> bool:
        return bool(await self._pages(name))

    async def clear(self) -> None:
        if await self._tree.get(self._directory, fresh=True) is None:
            return
        await self._delete([self.state_path])
        for name in (BASELINE, FOUND, MOVED, SETTLED, REPORT, ACCESS, parent_of(ACCESS), "access"):
            await self._delete([*await self._pages(name), f"{self._directory}/{name}"])
        await self._delete([self.lock_path, self._directory])

    async def _pages(self, name: str) -> list[str]:
        listing = await self._tree.children(f"{self._directory}/{name}", fresh=True)
        return [f"{self._directory}/{name}/{each}" for each in sorted(listing.names if listing else ())]

    async def _read(self, name: str) -> dict[str, bytes]:
        return {path: node.data for path in await self._pages(name) if (node := await self._tree.get(path))}

    async def _delete(self, paths: Iterable[str]) -> None:
        for path in paths:
            with suppress(RecordRefused):
                await self._tree.delete(path)
