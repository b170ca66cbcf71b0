"""The exceptions of this package. All derive from `BookKeeperError`.

Applications catch families, each of which stands for one cause in every API: `InvalidArgumentError`, `NotFoundError`,
`AlreadyExistsError`, `MetadataUnavailableError`, `NotEnoughBookiesError` and `UnsafeOperationError`. An error also
derives from the base class of the layer that raises it:

- `BKError`: client errors, one class per BookKeeper result code, with the ledger, entry and bookie if known. Timeouts
  are also `TimeoutError`, and wrong argument types also `TypeError`.
- `MetadataError`: errors of a metadata driver.
- `BookieError`: errors inside a bookie. The server converts them to status codes.
- `ProtocolError`: an invalid message from a peer.
- `StreamError`: stream errors, with DistributedLog's `code` if there is one.
- `ConfigurationError`: an invalid setting or argument.
"""

from __future__ import annotations

import re
from typing import ClassVar, Self


class BookKeeperError(Exception):
    """Base class of all errors of this package."""


class InvalidArgumentError(BookKeeperError):
    """An argument, name or setting is invalid; nothing was changed."""


class NotFoundError(BookKeeperError):
    """A ledger, stream, topic, bookie or other object does not exist."""


class BookieNotFoundError(NotFoundError):
    """The cluster has no such bookie."""


class AlreadyExistsError(BookKeeperError):
    """The ledger, stream, topic or other object to create exists already."""


class ConfigurationError(InvalidArgumentError):
    """A setting, address or argument is invalid."""


class ProtocolError(BookKeeperError):
    """A peer sent an invalid message. The connection must be closed."""


class FrameTooLargeError(ProtocolError):
    """A frame exceeds the receiver's `nettyMaxFrameSizeBytes`."""


# --- the client's result codes -------------------------------------------------------------------


class BKError(BookKeeperError):
    """Base class of the client's errors; `code` is BookKeeper's numeric result code."""

    code: ClassVar[int] = -999

    def __init__(
        self,
        message: str = "",
        *,
        ledger_id: int | None = None,
        entry_id: int | None = None,
        bookie: str | None = None,
    ) -> None:
        super().__init__(message or (type(self).__doc__ or "").split("\n")[0].rstrip("."))
        self.ledger_id = ledger_id
        self.entry_id = entry_id
        self.bookie = bookie
        self.acknowledged: list[int] = []
        """Ids of the entries that were acknowledged before an `append_many` failed."""

    def __str__(self) -> str:
        text = super().__str__()
        about = [
            f"{name} {value}"
            for name, value in (("ledger", self.ledger_id), ("entry", self.entry_id), ("bookie", self.bookie))
            if value is not None and not re.search(rf"\b{name} {re.escape(str(value))}\b", text)
        ]
        return f"{text} ({', '.join(about)})" if about else text


class ClientError(BKError):
    """The request is invalid; nothing was executed."""


class IncorrectParameterError(ClientError, InvalidArgumentError):
    """Bad argument; nothing was executed."""

    code = -14


class WrongTypeError(IncorrectParameterError, TypeError):
    """An argument is of a wrong type; nothing was executed."""


class IllegalOpError(ClientError):
    """The operation is not allowed here."""

    code = -100


class UnsafeOperationError(IllegalOpError):
    """The operation could lose data or disturb a running process in the current state; nothing was changed."""


class StalePlanError(UnsafeOperationError):
    """The cluster has changed since the plan was made: make a new plan."""


class WrongLoopError(IllegalOpError, RuntimeError):
    """A client, or what it opened, is used outside the event loop, thread or process that it belongs to."""


class DigestNotInitializedError(ClientError):
    """The digest could not be set up."""

    code = -4


class LedgerStateError(BKError):
    """The ledger is not in a state that allows the operation."""


class LedgerClosedError(LedgerStateError):
    """The ledger or its handle is closed."""

    code = -11


class LedgerFencedError(LedgerStateError):
    """Another client has fenced the ledger: this writer may no longer append."""

    code = -101


class LedgerExistError(LedgerStateError, AlreadyExistsError):
    """A ledger with this id exists already."""

    code = -20


class NoSuchLedgerError(LedgerStateError, NotFoundError):
    """There is no such ledger.

    Raised directly if a bookie lacks the ledger, and as `NoSuchLedgerOnMetadataError` if the metadata store does.
    """

    code = -7


class NoSuchLedgerOnMetadataError(NoSuchLedgerError):
    """The ledger does not exist in the metadata store: it was deleted or never created."""

    code = -25


class UnclosedFragmentError(LedgerStateError):
    """Replication refused: the fragment is still being written."""

    code = -103


class AccessError(BKError):
    """Access was denied."""


class UnauthorizedError(AccessError):
    """Wrong ledger password, or the bookie requires TLS or authentication."""

    code = -102


class SecurityError(AccessError):
    """The secure connection could not be set up."""

    code = -24


class BookieRequestError(BKError):
    """A bookie, or the connection to it, failed a request."""


class BookieUnavailableError(BookieRequestError):
    """No usable connection to the bookie."""

    code = -8


class RequestTimeoutError(BookieRequestError, TimeoutError):
    """The request to the bookie timed out."""

    code = -23


class TooManyRequestsError(BookieRequestError):
    """The bookie or the connection to it is overloaded."""

    code = -105


class BackpressureError(TooManyRequestsError):
    """Too many appends are in flight: wait for some to complete, or use `append`."""


class WriteOnReadOnlyError(BookieRequestError):
    """The bookie is read-only."""

    code = -104


class ReadError(BookieRequestError):
    """Read failed."""

    code = -1


class WriteError(BookieRequestError):
    """Write failed."""

    code = -12


class QuorumError(BookieRequestError):
    """Bad quorum sizes."""

    code = -2


class NoBookieAvailableError(BookieRequestError):
    """No bookie is available."""

    code = -3


class NotEnoughBookiesError(BookieRequestError):
    """There are not enough writable bookies to form an ensemble."""

    code = -6


class AddEntryQuorumTimeoutError(BookieRequestError, TimeoutError):
    """The ack quorum was not reached in time."""

    code = -21


class DigestMismatchError(BookieRequestError):
    """The entry's digest or ids do not match: the data is damaged, or the digest type or password is wrong."""

    code = -5


class NoSuchEntryError(BookieRequestError, NotFoundError):
    """The entry does not exist."""

    code = -13


class DataUnknownError(BookieRequestError):
    """The bookie cannot tell whether it has the data (the ledger is in limbo)."""

    code = -108


class ProtocolVersionError(BookieRequestError):
    """The bookie refused the protocol version."""

    code = -16


class MetadataStoreError(BKError):
    """The metadata store failed a request."""


class MetadataUnavailableError(MetadataStoreError):
    """The metadata store is unreachable or has ended the session. A change may have been applied."""


class ZKError(MetadataUnavailableError):
    """The metadata store could not be reached or failed."""

    code = -9


class MetadataTimeoutError(ZKError, TimeoutError):
    """The metadata request timed out; the change may have been applied."""


class MetaStoreError(MetadataStoreError):
    """The metadata store failed."""

    code = -18


class MetadataVersionError(MetadataStoreError):
    """Another client changed the ledger's metadata."""

    code = -17


class MetadataSerializationError(MetadataStoreError):
    """The ledger's metadata cannot be written."""

    code = -107


class LedgerIdOverflowError(MetadataStoreError):
    """The ledger ids are exhausted."""

    code = -106


class LedgerRecoveryError(BKError):
    """Ledger recovery failed; it can be retried."""

    code = -10


class ClientClosedError(BKError):
    """The client was closed."""

    code = -19


class OperationInterruptedError(BKError):
    """The operation was interrupted."""

    code = -15


class DuplicateEntryIdError(BKError):
    """The entry id was used already."""

    code = -22


class ReplicationError(BKError):
    """Replication failed."""

    code = -200


class UnexpectedError(BKError):
    """An unexpected condition."""

    code = -999


def _concrete(cls: type[BKError]) -> dict[int, type[BKError]]:
    found = {cls.code: cls} if "code" in cls.__dict__ else {}
    for sub in cls.__subclasses__():
        found.update(_concrete(sub))
    return found


_BY_CODE = _concrete(BKError)
_BY_CODE[-999] = UnexpectedError


class ExplainedCode(int):
    """A result code that carries the message for `from_code` through layers that pass only numbers."""

    message: str

    def __new__(cls, code: int, message: str = "") -> Self:
        explained = super().__new__(cls, code)
        explained.message = message
        return explained


def from_code(
    code: int,
    message: str = "",
    *,
    ledger_id: int | None = None,
    entry_id: int | None = None,
    bookie: str | None = None,
) -> BKError:
    """The error for a numeric result code; an unknown code gives `UnexpectedError`."""
    cls = _BY_CODE.get(code, UnexpectedError)
    if isinstance(code, ExplainedCode):
        message = f"{message}: {code.message}" if message else code.message
    return cls(message, ledger_id=ledger_id, entry_id=entry_id, bookie=bookie)


# --- metadata stores -----------------------------------------------------------------------------


class MetadataError(BookKeeperError):
    """Base class of metadata driver errors."""

    def __copy__(self) -> MetadataError:
        """Copy the error without calling `__init__`, whose parameters differ between subclasses."""
        copied = type(self).__new__(type(self), *self.args)
        copied.__dict__.update(self.__dict__)
        return copied


class ServiceUnavailable(MetadataError, ZKError):
    """The store is unreachable. If `maybe_applied` is set, the change may have been applied.

    This and `SessionLost` are the only driver errors that `except BKError` also catches.
    """

    def __init__(self, message: str, *, maybe_applied: bool = False) -> None:
        super().__init__(message)
        self.maybe_applied = maybe_applied


class StoreTimeout(ServiceUnavailable, MetadataTimeoutError):
    """The store did not respond within `metadataTimeoutSec`."""

    def __init__(self, message: str) -> None:
        super().__init__(message, maybe_applied=True)


class SessionLost(MetadataError, ZKError):
    """The session that the operation belongs to has ended."""


class NoSuchLedger(MetadataError, NotFoundError):
    """The store has no record of this ledger."""


class LedgerExists(MetadataError, AlreadyExistsError):
    """The store has a record of this ledger already."""


class VersionConflict(MetadataError):
    """A compare-and-set failed because the record has a different version."""


class RecordRefused(MetadataError):
    """The store rejected an operation on the record at `path`; nothing was changed."""

    def __init__(self, message: str, path: str) -> None:
        super().__init__(message)
        self.path = path


class NoSuchRecord(RecordRefused):
    """The record or its parent does not exist."""


class RecordExists(RecordRefused):
    """There is a record at this path already."""


class RecordNotEmpty(RecordRefused):
    """The record has children."""


class RecordChanged(RecordRefused, VersionConflict):
    """The record does not have the expected version."""


class CorruptMetadata(MetadataError):
    """A stored value cannot be parsed."""


class SerializationError(MetadataError):
    """A value cannot be written in its format version."""


class RecordTooLarge(MetadataError):
    """The record exceeds the store's size limit; nothing was sent."""


class LedgerIdOverflow(MetadataError):
    """The id space of the layout is used up."""


class NoSuchBookie(MetadataError, NotFoundError):
    """The bookie is not registered, or published no address."""


class CookieExists(MetadataError, AlreadyExistsError):
    """The bookie has a cookie already."""


class CookieNotFound(MetadataError, NotFoundError):
    """The bookie has no cookie."""


class CookieConflict(MetadataError):
    """Another process changed the cookie."""


class AlreadyRegistered(MetadataError):
    """Another live session holds this bookie id."""


class NotInitialized(MetadataError, NotFoundError):
    """There is no cluster at this root: run `bookkeeper metadata init`."""


class LayoutExists(MetadataError, AlreadyExistsError):
    """The cluster has a layout already."""


class LayoutMismatch(MetadataError):
    """The cluster's ledger layout differs from the requested one."""


class LockHeld(MetadataError):
    """Another worker holds the lock of this ledger."""


class AlreadyEnabled(MetadataError):
    """Re-replication is enabled already."""


class AlreadyDisabled(MetadataError):
    """Re-replication is disabled already."""


class UnderreplicationIncompatible(MetadataError):
    """The under-replication layout in the store is of an unknown kind."""


class Unsupported(MetadataError):
    """The store does not support this operation."""


# --- object storage (spec tiering) --------------------------------------------------


class BucketError(BookKeeperError):
    """Base class of the errors of a cluster's bucket."""


class BucketUnavailable(BucketError):
    """The bucket failed or refused a request, or did not respond. A change may still take effect."""


class NoSuchObject(BucketError, NotFoundError):
    """The bucket has no object with this key."""


class ObjectChanged(BucketError):
    """A conditional write was refused: the object exists, or no longer has the expected version."""


class DamagedObject(BucketError):
    """An object that a ledger needs is missing, or fails its checksum."""


class NotBucketOwner(BucketError):
    """This cluster does not own the bucket, so it may neither upload nor delete."""


# --- inside a bookie -----------------------------------------------------------------------------


class BookieError(BookKeeperError):
    """Base class of errors in a bookie's storage and request handling."""


class NoLedgerError(BookieError):
    """This bookie does not know the ledger."""


class NoEntryError(BookieError):
    """This bookie has the ledger, but definitely not the entry."""


class UnauthorizedAccessError(BookieError):
    """The master key does not match the ledger's."""


class FencedError(BookieError):
    """The ledger is fenced: normal adds are refused."""


class FencedAndDeletedError(BookieError):
    """The ledger was fenced and deleted on this bookie, and must not be recreated."""


class LimboError(BookieError):
    """This bookie may have lost entries of the ledger, so it cannot confirm that one is absent."""


class RejectedError(BookieError):
    """The write timed out waiting for storage capacity."""


class ReadOnlyError(BookieError):
    """The bookie does not accept this write because it is read-only."""


class NoWritableLedgerDirError(BookieError):
    """All ledger directories are full."""


class CorruptStorageError(BookieError):
    """Stored data is corrupt. Never reported to clients as a missing entry."""


class InvalidCookieError(BookieError):
    """The directories, the configuration and the metadata store do not belong to the same bookie."""


class FatalBookieError(BookieError):
    """The bookie must stop, for example after a failed sync. It recovers from disk at its next start."""


# --- streams (spec streams §14) ------------------------------------------------------------------


class StreamError(BookKeeperError):
    """Base class of stream errors. `code` is DistributedLog's status code, or -1."""

    code: ClassVar[int] = -1


class InvalidStreamNameError(StreamError, InvalidArgumentError):
    """The stream name is invalid."""

    code = 602


class StreamNotFoundError(StreamError, NotFoundError):
    """There is no such stream."""

    code = 510


class StreamExistsError(StreamError, AlreadyExistsError):
    """A stream with this name already exists."""

    code = 522


class StreamMetadataError(StreamError):
    """The metadata of a stream or namespace is invalid."""

    code = 506


class NamespaceNotBoundError(StreamMetadataError, NotFoundError):
    """No namespace is bound at this address."""


class NamespaceExistsError(StreamError, AlreadyExistsError):
    """There is a namespace at this address already."""


class NamespaceNotEmptyError(StreamError):
    """The namespace has streams."""


class StreamConflictError(StreamError):
    """Another client changed the metadata concurrently."""


class StreamStateError(StreamError):
    """The operation is not allowed in the stream's current state."""

    code = 600


class LockError(StreamError):
    """The stream's lock is not held, or blocks the operation."""

    code = 504


class NotOwnerError(StreamError):
    """Another client owns the stream. `owner` identifies it, or is empty if unknown."""

    code = 302

    def __init__(self, message: str, owner: str = "") -> None:
        super().__init__(message)
        self.owner = owner


def text_of(error: BaseException) -> str:
    """Return an error's message for display, or its class name if the message is empty."""
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    return str(error) or type(error).__name__
