"""Maps the errors of failed requests to response statuses (spec bookie-server §2.4 to §2.19).

Each table is searched in order, so subclasses precede their bases. An unlisted error is a bug or unchecked input: it is
logged and gets EBADREQ.

ENOLEDGER and ENOENTRY make clients conclude that data does not exist. They are therefore used only for errors that
prove absence. Any other storage failure gets EIO.
"""

from __future__ import annotations

import logging

from ...errors import (
    BookieError,
    CorruptStorageError,
    FencedAndDeletedError,
    FencedError,
    LimboError,
    NoEntryError,
    NoLedgerError,
    NoWritableLedgerDirError,
    ReadOnlyError,
    RejectedError,
    UnauthorizedAccessError,
)
from ...protocol.messages import V2, Status
from ..log_rate import LogRate

log = logging.getLogger(__name__)
log.addFilter(LogRate())

Table = tuple[tuple[type[BaseException], Status], ...]

_DISK: Table = (
    (NoWritableLedgerDirError, Status.EIO),
    (CorruptStorageError, Status.EIO),
    (OSError, Status.EIO),
)

ADD: Table = (
    (RejectedError, Status.ETOOMANYREQUESTS),
    (ReadOnlyError, Status.EREADONLY),
    (FencedError, Status.EFENCED),
    (FencedAndDeletedError, Status.EFENCED),
    *_DISK,
    (BookieError, Status.EUA),
)
"""Maps exception types to response statuses for adds, including recovery adds."""

READ: Table = (
    (NoLedgerError, Status.ENOLEDGER),
    (FencedAndDeletedError, Status.ENOLEDGER),
    (NoEntryError, Status.ENOENTRY),
    (LimboError, Status.EUNKNOWNLEDGERSTATE),
    (UnauthorizedAccessError, Status.EUA),
    (RejectedError, Status.ETOOMANYREQUESTS),
    *_DISK,
    (BookieError, Status.EUA),
)
"""The response status for each error of a read of any kind, including a fencing read."""

WRITE_LAC: Table = (
    (ReadOnlyError, Status.EREADONLY),
    (NoLedgerError, Status.ENOLEDGER),
    (FencedAndDeletedError, Status.ENOLEDGER),
    (RejectedError, Status.ETOOMANYREQUESTS),
    *_DISK,
    (BookieError, Status.EUA),
)


def status_of(error: BaseException, table: Table) -> Status:
    for kind, status in table:
        if isinstance(error, kind):
            if status is Status.EIO:
                log.warning("a request failed with a disk error: %s", error)
            return status
    log.error("a request failed unexpectedly", exc_info=error)
    return Status.EBADREQ


def wire_status(status: Status, version: int) -> Status:
    """Translate a status into one that clients of this protocol version can handle.

    Java's v2 client drops its connection on EUNKNOWNLEDGERSTATE, so v2 clients get EIO instead. Neither status tells
    the client that the entry is absent (spec bookie-server §2.2, G13).
    """
    if status is Status.EUNKNOWNLEDGERSTATE and version == V2:
        return Status.EIO
    return status
