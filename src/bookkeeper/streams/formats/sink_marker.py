"""Encodes a sink's marker: the metadata node that names its last committed batch, or epoch (spec streams §15.7).

    <namespace>/.sinks/<sink, percent-encoded>
        {"epoch": 7, "fingerprint": "...", "next": 0, "parts": 0, "query": "...", "run": "...", "staged": "...",
         "state": "done", "streams": {"a": [3, 5]}, "targets": ["a"], "time": 0, "v": 1}

The marker is written in the transaction that commits the batch, so a retry can tell whether the commit took place.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from pydantic import SkipValidation

from ...errors import IncorrectParameterError, StreamMetadataError
from ...record_format import RecordFormat, Style
from ..errors import EpochConflictError


@dataclass(frozen=True, slots=True)
class PublishKey:
    """Identifies a sink's batch, so that `publish_segments` appends it only once. Raises `IncorrectParameterError`."""

    sink: str
    """An application-chosen name for one sequence of epochs."""
    epoch: int
    """An increasing, non-negative batch number."""
    fingerprint: str | None = None
    """Identifies the epoch's input, to detect a replay with different data. Optional."""
    query: str | None = None
    """Identifies the query that owns the sink. Optional."""

    def __post_init__(self) -> None:
        if not self.sink or self.epoch < 0:
            raise IncorrectParameterError(f"sink {self.sink!r}, epoch {self.epoch}: expected a name and an epoch >= 0")


class State(StrEnum):
    DONE = "done"
    PUBLISHING = "publishing"
    """Committed, but some segments are still to be added. Any client may finish it."""


@dataclass(frozen=True, slots=True)
class Marker:
    """The stored record of the latest batch that a sink committed, by which a repeated commit is detected."""

    epoch: int
    run: str
    """A name that is unique to the publishing attempt. The run of this name stores the parts of an intent."""
    staged: str | None = None
    """The run that the ledgers were staged in."""
    fingerprint: SkipValidation[str | None] = None  # applications could store any JSON value in these two
    query: SkipValidation[str | None] = None
    state: State = State.DONE
    streams: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    """The first and last segment published so far in each stream."""
    parts: int = 0
    """The number of parts, if the publish takes several transactions."""
    next: int = 0
    """The first part that is still to be published."""
    time: int = 0
    """The time of the publish, in milliseconds since 1970."""
    targets: tuple[str, ...] | None = field(default=None, compare=False)
    """The streams of all the sink's batches, or directories that contain them. None if they are unknown."""
    is_last_in_cut: bool | None = field(default=None, compare=False)
    """True after a start from the bucket, until the next publish. The earlier site may have committed later epochs."""


_FORMAT = RecordFormat(Marker, "sink marker", Style.SORTED, StreamMetadataError, optional=["targets", "is_last_in_cut"])


class Decision(StrEnum):
    PUBLISH = "publish"
    FINISH_FIRST = "finish first"
    DONE = "done"
    """It is published already."""


def decide(marker: Marker | None, key: PublishKey, *, reset: bool = False) -> Decision:
    """Decide whether to append a sink's batch, skip it as a duplicate, or first finish an interrupted commit.

    Raises `EpochConflictError` if the batch (`key`) conflicts with the sink's last commit (`marker`). `reset` lets
    another query take over the sink and restart its batch numbers. If neither `key` nor `marker` has a query id,
    `reset` allows any batch except a duplicate.
    """
    if marker is None:
        return Decision.PUBLISH
    if marker.state is State.PUBLISHING:
        return Decision.FINISH_FIRST
    if reset and (marker.query != key.query or (key.query is None and not _repeats(marker, key))):
        return Decision.PUBLISH
    if _differ(marker.query, key.query):
        raise EpochConflictError(
            f"sink {key.sink} belongs to query {marker.query}, this is {key.query}: reset it, or use another name"
        )
    if marker.is_last_in_cut and key.epoch > marker.epoch + 1:
        raise EpochConflictError(
            f"sink {key.sink} lacks epochs {marker.epoch + 1} to {key.epoch - 1}, which were lost with the earlier "
            f"site: rewind the query to epoch {marker.epoch + 1}, or go on without them after "
            f"`bookkeeper stream sinks --delete {key.sink}`"
        )
    if marker.epoch < key.epoch:
        return Decision.PUBLISH
    if marker.epoch > key.epoch:
        raise EpochConflictError(f"sink {key.sink} has published epoch {marker.epoch}: {key.epoch} comes too late")
    if _differ(marker.fingerprint, key.fingerprint):
        raise EpochConflictError(f"sink {key.sink} has published epoch {key.epoch} with other data")
    return Decision.DONE


def _repeats(marker: Marker, key: PublishKey) -> bool:
    return marker.epoch == key.epoch and key.fingerprint in (None, marker.fingerprint)


def _differ(one: str | None, other: str | None) -> bool:
    return one is not None and other is not None and one != other


def encode_marker(marker: Marker) -> bytes:
    """Encode as JSON the metadata record that describes a sink's most recent commit."""
    return _FORMAT.encode(marker)


def decode_marker(data: bytes, path: str) -> Marker:
    """Parse the stored record of a sink's latest publish. Raises `StreamMetadataError`."""
    return _FORMAT.decode(data, path)
