"""The errors of the Spark connector, and their conversion from Spark's exceptions. All can be pickled."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from .. import ArchiveError as ArchiveError
from ..errors import BookKeeperError, ConfigurationError, ServiceUnavailable, SessionLost, ZKError


class OptionError(ConfigurationError):
    """An option of a read or a job is unknown, malformed, or contradicts another one."""


class MissingRequirementError(BookKeeperError):
    """A Python package or Java is missing. The message says what to install."""


class ReplicaError(BookKeeperError):
    """An entry could be read from no replica. The text names ledger, entry, and each bookie with its reason."""

    def __init__(self, ledger_id: int, entry_id: int, reasons: Sequence[tuple[str, str]]) -> None:
        super().__init__(ledger_id, entry_id, tuple(reasons))
        self.ledger_id = ledger_id
        self.entry_id = entry_id
        self.reasons = tuple(reasons)
        """Each bookie, with the reason why the read from it failed."""

    def __str__(self) -> str:
        reasons = "; ".join(f"bookie {bookie}: {reason}" for bookie, reason in self.reasons)
        return f"ledger {self.ledger_id}, entry {self.entry_id}: {self.summary}. {reasons}"

    summary = "no replica could be read"


class DataLossError(ReplicaError):
    """An entry is lost: every bookie that should store it responded, and none has an intact copy."""

    summary = "no replica has a good copy"


class ReplicasUnavailableError(ReplicaError):
    """No good copy was read, but some replicas were unreachable. A retry may succeed."""

    summary = "no good copy is reachable"


class StreamLossError(BookKeeperError):
    """Data that a query had yet to read was truncated or deleted."""

    def __init__(self, name: str, why: str) -> None:
        super().__init__(name, why)
        self.name = name
        self.why = why

    def __str__(self) -> str:
        return (
            f"{self.name}: {self.why}. Set failOnDataLoss=false to skip the missing data; a streaming query's sourceId "
            "makes retention wait for it"
        )


class SourceChangedError(BookKeeperError):
    """A stream that is being read has changed its schema, was overwritten, or has gained partitions."""


class TombstoneError(BookKeeperError):
    """A typed read has met a tombstone, and has no column in which to mark it."""


class ExportError(BookKeeperError):
    """An export conflicts with the contents of its output directory, or the exported files failed verification."""


class JobError(BookKeeperError):
    """A Spark job failed."""

    _outage = False
    """Whether the metadata store was unreachable, judging by the error text, which is all that Spark passes on."""


_OUTAGES = (ServiceUnavailable, SessionLost, ZKError)


def is_outage(error: BaseException | None) -> bool:
    """Whether an error, or one that caused it, says that the metadata store was unreachable."""
    while error is not None:
        if isinstance(error, _OUTAGES) or (isinstance(error, JobError) and error._outage):
            return True
        error = error.__cause__
    return False


def _names(kinds: Sequence[type]) -> set[str]:
    """Return the names of these classes and of all their subclasses."""
    return {name for kind in kinds for name in (kind.__name__, *_names(kind.__subclasses__()))}


@contextmanager
def plain_errors() -> Iterator[None]:
    """In a Spark worker: let this package's errors reach the driver as their one line, without the worker's traceback.

    A worker exits at its first error, so no other traceback is hidden.
    """
    try:
        yield
    except BookKeeperError:
        os.environ["SPARK_HIDE_TRACEBACK"] = "1"
        raise


_RAISED = re.compile(r"(?!org\.|java\.)[\w.]*(Error|Exception): ")
_JAVA_CAUSE = re.compile(r"^(?:Caused by)?: ([\w.$]+.*(?:\n(?!\tat |Caused by).+)*)", re.MULTILINE)
_DETAILS = re.compile(r";\n|\n\n|\n\tat |\n== ")
"""Matches the start of the query plan or stack trace that follows the message in a Spark exception."""
_OURS = re.compile(r"\bbookkeeper(?:\.\w+)*\.(\w+): (.*)")


def from_spark(error: BaseException) -> BookKeeperError:
    """Extract the root cause from a Spark exception, and return it as a one-line `JobError`."""
    text = str(error)
    ours = _OURS.search(text)
    if ours is not None:
        found = JobError(ours[2].strip().removesuffix(" SQLSTATE: P0001"))  # SQL's raise_error appends this
        found._outage = ours[1] in _names(_OUTAGES)
        return found
    lines = text.strip().splitlines() or [type(error).__name__]
    raised = [line for line in lines if _RAISED.match(line)]  # a worker's traceback ends with such a line
    if raised:
        return JobError(raised[-1].strip())
    causes = _JAVA_CAUSE.findall(text) or [_DETAILS.split(text.strip() or lines[0])[0]]
    outer, root = (" ".join(cause.split()) for cause in (causes[0], causes[-1]))
    return JobError(outer if root in outer else f"{outer}; caused by: {root}")
