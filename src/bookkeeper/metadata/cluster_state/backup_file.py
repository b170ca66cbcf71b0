"""The metadata backup file: one JSON object per line. The format is described in spec metadata §12.9. No I/O."""

from __future__ import annotations

import hashlib
from base64 import b64decode, b64encode
from codecs import BOM_UTF8
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Annotated, Any, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, PlainSerializer, TypeAdapter, ValidationError

from ...errors import MetadataError
from ...types import MAX_LEDGER_ID
from ..values import LedgerLayout
from .profile_list import ProfileList
from .tier_config import Ownership, Position, Recovery, TierConfig, Tuning, restored_config

VERSION = 1

LedgerId = Annotated[int, Field(ge=0, le=MAX_LEDGER_ID)]
Data = Annotated[
    bytes,
    BeforeValidator(lambda value: b64decode(value, validate=True) if isinstance(value, str) else value),
    PlainSerializer(lambda value: b64encode(value).decode(), return_type=str),
]


class BackupError(MetadataError):
    """A backup cannot be written, read or restored."""


class _Line(BaseModel):
    model_config = ConfigDict(frozen=True)


class _Signature(_Line):
    kind: Literal["bookkeeper-metadata-backup"]
    version: int


class SavedBucket(_Line):
    """A cluster's bucket, and the position of its `head` at the start of a backup. Later uploads have a higher one."""

    url: str
    position: Position
    tuning: Tuning
    recovery: Recovery | None = None
    """Set in the backup that starts a new site, and in that site's backups until it has rolled forward."""
    nonce: str = ""
    """The random value in `head`, if the bucket was taken over for this backup."""

    def restored(self) -> TierConfig:
        """Return the configuration of a store that has loaded the backup."""
        config = restored_config(self.url, self.position, self.tuning)
        if self.recovery is None:
            return config
        ownership = Ownership.OWNER if self.nonce else Ownership.UNCLAIMED
        if self.recovery.is_drill:
            ownership = Ownership.DRILL
        point_ms = self.recovery.cut_ms
        return replace(config, ownership=ownership, nonce=self.nonce, point_ms=point_ms, recovery=self.recovery)


class Header(_Line):
    """The first line of a backup: its format version, cluster, time and ledger layout."""

    kind: Literal["bookkeeper-metadata-backup"] = "bookkeeper-metadata-backup"
    version: int = VERSION
    instance_id: str
    time_ms: int
    layout: LedgerLayout | None
    first_id: LedgerId = 0
    """The ledger id counter at the start, or 0. Streams that are created later have no lower id."""
    bucket: SavedBucket | None = None
    """None unless ledgers may have been uploaded."""


class Cluster(_Line):
    """The line of a backup with the ledger id counter and the cluster-wide settings."""

    kind: Literal["cluster"] = "cluster"
    next_id: LedgerId
    health_check: bool
    autorecovery: bool
    recovery_delay: int | None
    bookie_mapping: dict[str, dict[str, Any]] = {}
    """The groups and racks of bookies. Earlier releases ignore it."""
    format_level: int = 0
    machines: dict[str, str] = {}
    """The machine ids of bookies, which placement needs for those that are down after a restore."""
    profiles: ProfileList = ProfileList()
    """The revocable profiles and their revocations. Earlier releases ignore it."""


class Ledger(_Line):
    """A line of a backup with one ledger's metadata, in its stored format."""

    kind: Literal["ledger"] = "ledger"
    id: LedgerId
    open: bool
    data: Data


class Cookie(_Line):
    """A line of a backup with one bookie's cookie."""

    kind: Literal["cookie"] = "cookie"
    bookie: str
    data: Data


class Mark(_Line):
    """A line of a backup with one ledger's under-replication mark."""

    kind: Literal["mark"] = "mark"
    id: LedgerId
    replicas: tuple[str, ...] = Field(fail_fast=True)  # one error per element of a damaged line exhausts memory


class TreeNode(_Line):
    """A line of a backup with one persistent record of a stream namespace."""

    kind: Literal["node"] = "node"
    namespace: str
    path: str
    stamp: int
    """The record's `Node.write_id`."""
    data: Data


class End(_Line):
    """The last line of a backup, with the SHA-256 of all earlier lines."""

    kind: Literal["end"] = "end"
    sha256: str


Line = Header | Cluster | Ledger | Cookie | Mark | TreeNode | End

_BODY: TypeAdapter[Line] = TypeAdapter(
    Annotated[Cluster | Ledger | Cookie | Mark | TreeNode | End, Field(discriminator="kind")]
)

_LEDGER_LINE = b'{"kind":"ledger","id":%d,"open":%b,"data":"%b"}\n'


class BackupWriter:
    """Encodes the lines of a backup, passes them to `write`, and ends the file with their checksum."""

    def __init__(self, write: Callable[[bytes], object]) -> None:
        self._write = write
        self._digest = hashlib.sha256()

    def add(self, line: Line) -> None:
        if type(line) is Ledger:  # nearly every line, so it bypasses the library
            data = _LEDGER_LINE % (line.id, b"true" if line.open else b"false", b64encode(line.data))
        else:
            data = line.model_dump_json(exclude=_absent_fields(line)).encode() + b"\n"
        self._digest.update(data)
        self._write(data)

    def finish(self) -> None:
        self.add(End(sha256=self._digest.hexdigest()))


def _absent_fields(line: Line) -> set[str]:
    """Return the fields that are not written, so that a cluster without a bucket keeps the format of its backups."""
    return {"bucket"} if isinstance(line, Header) and line.bucket is None else set()


def parse_header(text: bytes) -> Header:
    """Parse the first line of a backup. Raises `BackupError` if the file is not a backup of a known version."""
    if text.startswith(b"\x1f\x8b"):
        raise BackupError("the file is compressed with gzip; decompress it first")
    try:
        version = _Signature.model_validate_json(text).version
        if version != VERSION:
            raise BackupError(f"the backup has format version {version}; this release reads version {VERSION}")
        return Header.model_validate_json(text)
    except ValidationError:
        raise BackupError("the first line is not a header that `bookkeeper metadata backup` wrote in UTF-8") from None


def parse_backup(lines: Iterable[bytes]) -> Iterator[Line]:
    """Yield the parsed lines of a backup. It is intact only if the iteration ends without `BackupError`.

    Line endings, blank lines and a byte order mark do not affect the checksum.
    """
    digest = hashlib.sha256()
    line: Line | None = None
    for number, raw in enumerate(lines, 1):
        text = raw.removeprefix(BOM_UTF8).strip()
        if not text:
            continue
        if isinstance(line, End):
            raise BackupError(f"line {number} follows the end of the backup; was something appended to the file?")
        try:
            line = parse_header(text) if line is None else _BODY.validate_json(text)
        except ValidationError:
            raise BackupError(f"line {number} is damaged or truncated; use another copy of the backup") from None
        if isinstance(line, End) and line.sha256 != digest.hexdigest():
            raise BackupError("checksum mismatch: the file was edited or damaged; use another copy of the backup")
        digest.update(text + b"\n")
        yield line
    if not isinstance(line, End):
        raise BackupError(f"the file is {'empty' if line is None else 'truncated'}; use another copy of the backup")
