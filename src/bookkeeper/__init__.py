"""A replicated, durable, append-only ledger store: Apache BookKeeper's protocol and formats, in Python.

Start with `connect` for ledgers or `open_namespace` for streams. `bookkeeper.sync` has blocking equivalents. Public
names are imported on first use.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from . import compiled as _compiled

if TYPE_CHECKING:
    from .client.client import BookieInfo, BookKeeper, connect
    from .client.entry import LastConfirmedAndEntry, LedgerEntry
    from .client.opening import Opening
    from .client.placement.groups import BookieGroups
    from .client.reader import LedgerReader
    from .client.writer import LedgerAdvWriter, LedgerWriter
    from .config import ClientConfiguration, ServerConfiguration
    from .errors import (
        AccessError,
        AddEntryQuorumTimeoutError,
        BackpressureError,
        BKError,
        BookieRequestError,
        BookieUnavailableError,
        BookKeeperError,
        ClientClosedError,
        ClientError,
        ConfigurationError,
        DataUnknownError,
        DigestMismatchError,
        DigestNotInitializedError,
        DuplicateEntryIdError,
        IllegalOpError,
        IncorrectParameterError,
        InvalidStreamNameError,
        LedgerClosedError,
        LedgerExistError,
        LedgerFencedError,
        LedgerIdOverflowError,
        LedgerRecoveryError,
        LedgerStateError,
        LockError,
        MetadataSerializationError,
        MetadataStoreError,
        MetadataTimeoutError,
        MetadataVersionError,
        MetaStoreError,
        NamespaceExistsError,
        NamespaceNotBoundError,
        NoBookieAvailableError,
        NoSuchEntryError,
        NoSuchLedgerError,
        NoSuchLedgerOnMetadataError,
        NotEnoughBookiesError,
        NotOwnerError,
        OperationInterruptedError,
        ProtocolError,
        ProtocolVersionError,
        QuorumError,
        ReadError,
        ReplicationError,
        RequestTimeoutError,
        SecurityError,
        StreamError,
        StreamExistsError,
        StreamMetadataError,
        StreamNotFoundError,
        StreamStateError,
        TooManyRequestsError,
        UnauthorizedError,
        UnclosedFragmentError,
        UnexpectedError,
        WriteError,
        WriteOnReadOnlyError,
        WrongLoopError,
        WrongTypeError,
        ZKError,
    )
    from .metadata.ledger_metadata import LedgerMetadata
    from .streams.archive import ArchiveError
    from .streams.compaction.compactor import Compacted
    from .streams.compaction_policy import CompactionPolicy, MergingPolicy
    from .streams.errors import (
        CorruptEntryError,
        EndOfStreamError,
        EpochConflictError,
        IdleReaderError,
        RecordTooLargeError,
        SchemaError,
        SegmentLimitError,
        StagingLostError,
        StalePositionError,
        StreamClosedError,
        StreamEmptyError,
        TransmitError,
        TruncatedError,
        TxidOrderError,
    )
    from .streams.formats.codec import Compression
    from .streams.formats.keyed import Codec, KeyedRecord
    from .streams.ledgers import Replication
    from .streams.maintenance import Maintained
    from .streams.namespace import Namespace, Position, StreamInfo
    from .streams.opening import open_namespace
    from .streams.orphans import Orphans
    from .streams.policy import Visibility, WritePolicy
    from .streams.publishing.collecting import Collected
    from .streams.publishing.drafts import SegmentDraft
    from .streams.publishing.marker import PublishKey
    from .streams.publishing.publisher import Published
    from .streams.publishing.staged import StagedSegment, Staging
    from .streams.reading.lost import LostRecords
    from .streams.reading.reader import StreamReader
    from .streams.reading.records import Record
    from .streams.reading.starts import EARLIEST, LATEST, SequenceId, TxId
    from .streams.reading.subscriptions import Subscriptions
    from .streams.reading.verify import CheckedSegment
    from .streams.retention.choice import RetentionMode, RetentionPolicy
    from .streams.retention.policies import StreamPolicy
    from .streams.retention.truncation import Retained
    from .streams.rows.schema import StreamSchema
    from .streams.writer import StreamWriter
    from .types import BookieId, DigestType, LedgerState, WriteFlag
    from .version import __version__

_compiled.activate()

_PUBLIC = {
    "client.client": ("BookKeeper", "BookieInfo", "connect"),
    "client.placement.groups": ("BookieGroups",),
    "client.opening": ("Opening",),
    "client.entry": ("LastConfirmedAndEntry", "LedgerEntry"),
    "client.reader": ("LedgerReader",),
    "client.writer": ("LedgerAdvWriter", "LedgerWriter"),
    "config": ("ClientConfiguration", "ServerConfiguration"),
    "errors": (
        "AccessError",
        "AddEntryQuorumTimeoutError",
        "BKError",
        "BackpressureError",
        "BookKeeperError",
        "BookieRequestError",
        "BookieUnavailableError",
        "ClientClosedError",
        "ClientError",
        "ConfigurationError",
        "DataUnknownError",
        "DigestMismatchError",
        "DigestNotInitializedError",
        "DuplicateEntryIdError",
        "IllegalOpError",
        "IncorrectParameterError",
        "InvalidStreamNameError",
        "LedgerClosedError",
        "LedgerExistError",
        "LedgerFencedError",
        "LedgerIdOverflowError",
        "LedgerRecoveryError",
        "LedgerStateError",
        "LockError",
        "MetaStoreError",
        "MetadataSerializationError",
        "MetadataStoreError",
        "MetadataTimeoutError",
        "MetadataVersionError",
        "NamespaceExistsError",
        "NamespaceNotBoundError",
        "NoBookieAvailableError",
        "NoSuchEntryError",
        "NoSuchLedgerError",
        "NoSuchLedgerOnMetadataError",
        "NotEnoughBookiesError",
        "NotOwnerError",
        "OperationInterruptedError",
        "ProtocolError",
        "ProtocolVersionError",
        "QuorumError",
        "ReadError",
        "ReplicationError",
        "RequestTimeoutError",
        "SecurityError",
        "StreamError",
        "StreamExistsError",
        "StreamMetadataError",
        "StreamNotFoundError",
        "StreamStateError",
        "TooManyRequestsError",
        "UnauthorizedError",
        "UnclosedFragmentError",
        "UnexpectedError",
        "WriteError",
        "WriteOnReadOnlyError",
        "WrongLoopError",
        "WrongTypeError",
        "ZKError",
    ),
    "metadata.ledger_metadata": ("LedgerMetadata",),
    "streams.archive": ("ArchiveError",),
    "streams.errors": (
        "StalePositionError",
        "CorruptEntryError",
        "EndOfStreamError",
        "IdleReaderError",
        "EpochConflictError",
        "SchemaError",
        "RecordTooLargeError",
        "SegmentLimitError",
        "StagingLostError",
        "StreamClosedError",
        "StreamEmptyError",
        "TransmitError",
        "TruncatedError",
        "TxidOrderError",
    ),
    "streams.formats.codec": ("Compression",),
    "streams.formats.keyed": ("Codec", "KeyedRecord"),
    "streams.rows.schema": ("StreamSchema",),
    "streams.ledgers": ("Replication",),
    "streams.namespace": (
        "Namespace",
        "Position",
        "StreamInfo",
    ),
    "streams.opening": ("open_namespace",),
    "streams.policy": (
        "Visibility",
        "WritePolicy",
    ),
    "streams.compaction.compactor": ("Compacted",),
    "streams.compaction_policy": ("CompactionPolicy", "MergingPolicy"),
    "streams.publishing.collecting": ("Collected",),
    "streams.publishing.drafts": ("SegmentDraft",),
    "streams.publishing.marker": ("PublishKey",),
    "streams.publishing.publisher": ("Published",),
    "streams.publishing.staged": ("StagedSegment", "Staging"),
    "streams.reading.reader": ("StreamReader",),
    "streams.reading.records": ("Record",),
    "streams.reading.starts": ("EARLIEST", "LATEST", "SequenceId", "TxId"),
    "streams.retention.choice": ("RetentionMode", "RetentionPolicy"),
    "streams.reading.subscriptions": ("Subscriptions",),
    "streams.reading.verify": ("CheckedSegment",),
    "streams.orphans": ("Orphans",),
    "streams.maintenance": ("Maintained",),
    "streams.retention.policies": ("StreamPolicy",),
    "streams.retention.truncation": ("Retained",),
    "streams.reading.lost": ("LostRecords",),
    "streams.writer": ("StreamWriter",),
    "types": ("BookieId", "DigestType", "LedgerState", "WriteFlag"),
    "version": ("__version__",),
}
"""Names by the module they live in."""

_HOMES = {name: home for home, names in _PUBLIC.items() for name in names}

__all__ = [
    "ArchiveError",
    "SegmentLimitError",
    "SequenceId",
    "__version__",
    "AccessError",
    "AddEntryQuorumTimeoutError",
    "BKError",
    "BackpressureError",
    "BookKeeper",
    "BookKeeperError",
    "BookieGroups",
    "BookieId",
    "BookieInfo",
    "BookieRequestError",
    "BookieUnavailableError",
    "CheckedSegment",
    "ClientClosedError",
    "ClientConfiguration",
    "ClientError",
    "Collected",
    "Codec",
    "Compacted",
    "CompactionPolicy",
    "MergingPolicy",
    "Compression",
    "ConfigurationError",
    "CorruptEntryError",
    "DataUnknownError",
    "DigestMismatchError",
    "DigestNotInitializedError",
    "DigestType",
    "DuplicateEntryIdError",
    "EARLIEST",
    "EndOfStreamError",
    "EpochConflictError",
    "IdleReaderError",
    "IllegalOpError",
    "IncorrectParameterError",
    "InvalidStreamNameError",
    "KeyedRecord",
    "LATEST",
    "LastConfirmedAndEntry",
    "LedgerAdvWriter",
    "LedgerClosedError",
    "LedgerEntry",
    "LedgerExistError",
    "LedgerFencedError",
    "LedgerIdOverflowError",
    "LedgerMetadata",
    "LedgerReader",
    "LedgerRecoveryError",
    "LedgerState",
    "LedgerStateError",
    "LedgerWriter",
    "LockError",
    "Maintained",
    "Orphans",
    "MetaStoreError",
    "MetadataSerializationError",
    "MetadataStoreError",
    "MetadataTimeoutError",
    "MetadataVersionError",
    "Namespace",
    "NamespaceExistsError",
    "NamespaceNotBoundError",
    "NoBookieAvailableError",
    "NoSuchEntryError",
    "NoSuchLedgerError",
    "NoSuchLedgerOnMetadataError",
    "NotEnoughBookiesError",
    "NotOwnerError",
    "Opening",
    "OperationInterruptedError",
    "Position",
    "ProtocolError",
    "ProtocolVersionError",
    "PublishKey",
    "Published",
    "QuorumError",
    "ReadError",
    "Record",
    "RecordTooLargeError",
    "Replication",
    "ReplicationError",
    "RequestTimeoutError",
    "Retained",
    "RetentionMode",
    "RetentionPolicy",
    "SecurityError",
    "SchemaError",
    "SegmentDraft",
    "ServerConfiguration",
    "StagedSegment",
    "Staging",
    "StagingLostError",
    "StreamClosedError",
    "StreamEmptyError",
    "StreamError",
    "StreamExistsError",
    "StreamInfo",
    "StreamMetadataError",
    "StreamNotFoundError",
    "StreamPolicy",
    "StreamReader",
    "StreamSchema",
    "StreamStateError",
    "StreamWriter",
    "Subscriptions",
    "TooManyRequestsError",
    "TransmitError",
    "TruncatedError",
    "TxId",
    "TxidOrderError",
    "UnauthorizedError",
    "UnclosedFragmentError",
    "UnexpectedError",
    "Visibility",
    "WriteError",
    "WriteFlag",
    "WriteOnReadOnlyError",
    "WritePolicy",
    "WrongLoopError",
    "WrongTypeError",
    "ZKError",
    "StalePositionError",
    "LostRecords",
    "connect",
    "open_namespace",
]


def _public(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(importlib.import_module(f"{__name__}.{_HOMES[name]}"), name)
    globals()[name] = value
    return value


if not TYPE_CHECKING:  # a type checker that sees this accepts any name
    __getattr__ = _public


def __dir__() -> list[str]:
    return sorted(__all__)
