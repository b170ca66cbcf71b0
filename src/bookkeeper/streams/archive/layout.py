"""The names of offloaded files, and the identity in their footers (spec streams §18.3). No I/O.

    ARCHIVE/<stream, percent-encoded>/<segment, 18 digits>-<ledger>-<instance id of the cluster>.parquet

Clusters that were set up alike have the same stream names and ledger ids. Only the instance id keeps their files apart.
Releases up to 0.7.0 put it into neither the name nor the footer, so nothing proves whose such a file is.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from urllib.parse import quote

from ..formats.segment import SegmentMetadata
from .location import Location

_BELOW_ARCHIVE = re.compile(r"/[^/]+/\d{18}-\d+(-[^/]+)?\.parquet$")


@dataclass(frozen=True, slots=True)
class FileOwner:
    """The stream that offloaded files belong to."""

    cluster: str
    """The cluster's instance id."""
    namespace: str
    stream: str

    @property
    def folder(self) -> str:
        """The name of the stream's directory in an archive."""
        return quote(self.stream, safe="")

    def file_name(self, segment: SegmentMetadata) -> str:
        return f"{segment.number:018d}-{segment.ledger_id}-{quote(self.cluster, safe='')}.parquet"

    def identity(self, segment: SegmentMetadata) -> str:
        """Return the text that ties a file to this segment. A cluster never gives a stream's ledger id out again."""
        stream = f"cluster {self.cluster} {self.namespace} {self.stream}"
        return f"{stream} segment {segment.number} ledger {segment.ledger_id}"


def archive_of(file: Location) -> Location | None:
    """Return the archive that a job has written a file to, or None if no job gives a file this path."""
    match = _BELOW_ARCHIVE.search(file.path)
    return None if match is None else replace(file, path=file.path[: match.start()] or "/")


def folder_of(file: Location) -> Location:
    return replace(file, path=file.path.rpartition("/")[0] or "/")
