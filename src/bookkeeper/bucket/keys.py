"""The keys of a bucket's objects (spec tiering §3). No I/O.

    head                                the owner of the bucket; the only object that is ever replaced
    ledgers/<ledger id>/<token>.<n>     a part of an upload
    ledgers/<ledger id>/<token>.index   its index, which is written last and deleted first
    points/<token>.<kind>               an object of recovery points: a manifest, pack, backup or copy of access lists
    points/<token>.<ledger id>          blocks of one ledger that has no upload yet
    garbage/<generation>-<time>         the objects that a sweep found unneeded
    contested/<generation>              the record of a cluster that lost `head` without a claim
    probes/<name>                       short-lived objects by which servers check their access

Numbers have a fixed width, so that a listing is in the order of ledger ids.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from ..metadata.cluster_state.tier_config import Position
from ..metadata.cluster_state.tier_record import TOKEN, TierRecord
from ..runtime import Random

HEAD = "head"
LEDGERS = "ledgers"
POINTS = "points"
GARBAGE = "garbage"
PROBES = "probes"

MANIFEST = "manifest"
PACK = "pack"
BACKUP = "backup"
ACCESS = "access"

_OBJECT = re.compile(rf"{LEDGERS}/(?P<ledger>[0-9]{{19}})/(?P<token>{TOKEN.pattern})\.([0-9]{{6,}}|index)")
_POINT_OBJECT = re.compile(
    rf"{POINTS}/(?P<token>{TOKEN.pattern})\.({MANIFEST}|{PACK}|{BACKUP}|{ACCESS}|(?P<ledger>[0-9]{{19}}))"
)
_GARBAGE_LIST = re.compile(rf"{GARBAGE}/([0-9]+)-([0-9]+)")


class Upload(NamedTuple):
    """One attempt to store a ledger, whose objects share a token."""

    ledger_id: int
    token: str
    place: tuple[int, int] | None = None
    """As `TierRecord.place`. The ledger's entry in a manifest then stands in for an index."""

    @classmethod
    def of(cls, record: TierRecord) -> Upload:
        return cls(record.ledger, record.token, record.place)

    @property
    def index_key(self) -> str:
        if self.place is not None:
            return point_key(self.token, MANIFEST)
        return f"{ledger_directory(self.ledger_id)}/{self.token}.index"

    def part_key(self, part: int) -> str:
        return f"{ledger_directory(self.ledger_id)}/{self.token}.{part:06}"

    @property
    def position(self) -> Position:
        """The position of `head` at which the attempt began."""
        return position_of(self.token)


class PointObject(NamedTuple):
    """The name of an object of recovery points."""

    token: str
    ledger_id: int | None
    """The ledger to which alone it belongs, if any."""


class GarbageList(NamedTuple):
    """The name of a sweep's result."""

    generation: int
    time_ms: int

    @property
    def key(self) -> str:
        return f"{GARBAGE}/{self.generation:010}-{self.time_ms:015}"


def new_token(position: Position, random: Random) -> str:
    """Name a new attempt. Tokens sort by position, and never repeat, so no object is ever written twice."""
    return f"{position.generation:08x}-{position.sequence:012x}-{random.getrandbits(64):016x}"


def position_of(token: str) -> Position:
    generation, sequence, _ = token.split("-")
    return Position(int(generation, 16), int(sequence, 16))


def new_upload(ledger_id: int, position: Position, random: Random) -> Upload:
    return Upload(ledger_id, new_token(position, random))


def point_key(token: str, kind: str) -> str:
    return f"{POINTS}/{token}.{kind}"


def own_kind(ledger_id: int) -> str:
    """Return the kind of the objects of recovery points that have only this ledger's blocks."""
    return f"{ledger_id:019}"


def point_object_of(key: str) -> PointObject | None:
    match = _POINT_OBJECT.fullmatch(key)
    if match is None:
        return None
    return PointObject(match["token"], None if match["ledger"] is None else int(match["ledger"]))


def ledger_directory(ledger_id: int) -> str:
    return f"{LEDGERS}/{ledger_id:019}"


def upload_of(key: str) -> Upload | None:
    """Return the upload to which an object belongs, or None for any other key."""
    match = _OBJECT.fullmatch(key)
    return None if match is None else Upload(int(match["ledger"]), match["token"])


def garbage_list_of(key: str) -> GarbageList | None:
    match = _GARBAGE_LIST.fullmatch(key)
    return None if match is None else GarbageList(int(match[1]), int(match[2]))


def contested_key(generation: int) -> str:
    return f"contested/{generation:010}"


def probe_key(name: str) -> str:
    return f"{PROBES}/{name}"
