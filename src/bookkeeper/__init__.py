"""A replicated, durable, append-only ledger store: Apache BookKeeper's protocol and formats, in Python.

Start with `open_namespace` for streams, `connect` for ledgers or `connect_admin` for administration.
`bookkeeper.sync` has blocking equivalents. Public names other than the basic errors are imported on first use.
"""

# ruff: noqa: I001

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from . import compiled as _compiled
from .errors import (
    AccessError as AccessError,
    AddEntryQuorumTimeoutError as AddEntryQuorumTimeoutError,
    AlreadyExistsError as AlreadyExistsError,
    BKError as BKError,
    BackpressureError as BackpressureError,
    BookKeeperError as BookKeeperError,
    BookieNotFoundError as BookieNotFoundError,
    BookieRequestError as BookieRequestError,
    BookieUnavailableError as BookieUnavailableError,
    BucketError as BucketError,
    BucketUnavailable as BucketUnavailable,
    ClientClosedError as ClientClosedError,
    ClientError as ClientError,
    ConfigurationError as ConfigurationError,
    CorruptMetadata as CorruptMetadata,
    DataUnknownError as DataUnknownError,
    DigestMismatchError as DigestMismatchError,
    DigestNotInitializedError as DigestNotInitializedError,
    DuplicateEntryIdError as DuplicateEntryIdError,
    IllegalOpError as IllegalOpError,
    IncorrectParameterError as IncorrectParameterError,
    InvalidArgumentError as InvalidArgumentError,
    InvalidStreamNameError as InvalidStreamNameError,
    LedgerClosedError as LedgerClosedError,
    LedgerExistError as LedgerExistError,
    LedgerFencedError as LedgerFencedError,
    LedgerIdOverflowError as LedgerIdOverflowError,
    LedgerRecoveryError as LedgerRecoveryError,
    LedgerStateError as LedgerStateError,
    LockError as LockError,
    MetaStoreError as MetaStoreError,
    MetadataError as MetadataError,
    MetadataSerializationError as MetadataSerializationError,
    MetadataStoreError as MetadataStoreError,
    MetadataTimeoutError as MetadataTimeoutError,
    MetadataUnavailableError as MetadataUnavailableError,
    MetadataVersionError as MetadataVersionError,
    NamespaceExistsError as NamespaceExistsError,
    NamespaceNotBoundError as NamespaceNotBoundError,
    NamespaceNotEmptyError as NamespaceNotEmptyError,
    NoBookieAvailableError as NoBookieAvailableError,
    NoSuchEntryError as NoSuchEntryError,
    NoSuchLedgerError as NoSuchLedgerError,
    NoSuchLedgerOnMetadataError as NoSuchLedgerOnMetadataError,
    NotBucketOwner as NotBucketOwner,
    NotEnoughBookiesError as NotEnoughBookiesError,
    NotFoundError as NotFoundError,
    NotInitialized as NotInitialized,
    NotOwnerError as NotOwnerError,
    OperationInterruptedError as OperationInterruptedError,
    ProtocolError as ProtocolError,
    ProtocolVersionError as ProtocolVersionError,
    QuorumError as QuorumError,
    ReadError as ReadError,
    RecordTooLarge as RecordTooLarge,
    ReplicationError as ReplicationError,
    RequestTimeoutError as RequestTimeoutError,
    SecurityError as SecurityError,
    ServiceUnavailable as ServiceUnavailable,
    SessionLost as SessionLost,
    StalePlanError as StalePlanError,
    StoreTimeout as StoreTimeout,
    StreamConflictError as StreamConflictError,
    StreamError as StreamError,
    StreamExistsError as StreamExistsError,
    StreamMetadataError as StreamMetadataError,
    StreamNotFoundError as StreamNotFoundError,
    StreamStateError as StreamStateError,
    TooManyRequestsError as TooManyRequestsError,
    UnauthorizedError as UnauthorizedError,
    UnclosedFragmentError as UnclosedFragmentError,
    UnexpectedError as UnexpectedError,
    UnsafeOperationError as UnsafeOperationError,
    Unsupported as Unsupported,
    WriteError as WriteError,
    WriteOnReadOnlyError as WriteOnReadOnlyError,
    WrongLoopError as WrongLoopError,
    WrongTypeError as WrongTypeError,
    ZKError as ZKError,
)

if TYPE_CHECKING:
    from .administration.admin import Admin as Admin, connect_admin as connect_admin
    from .administration.backup.files import verify_backup as verify_backup
    from .administration.progress import Progress as Progress
    from .client.client import BookKeeper as BookKeeper, BookieInfo as BookieInfo, connect as connect
    from .client.entry import LastConfirmedAndEntry as LastConfirmedAndEntry, LedgerEntry as LedgerEntry
    from .client.opening import Opening as Opening
    from .client.placement.groups import BookieGroups as BookieGroups
    from .client.reader import LedgerReader as LedgerReader
    from .client.writer import LedgerAdvWriter as LedgerAdvWriter, LedgerWriter as LedgerWriter
    from .config import ClientConfiguration as ClientConfiguration, ServerConfiguration as ServerConfiguration
    from .metadata.cluster_state.backup_file import BackupError as BackupError
    from .metadata.ledger_metadata import LedgerMetadata as LedgerMetadata
    from .spark.errors import ExportError as ExportError, JobError as JobError, OptionError as OptionError
    from .spark.errors import StreamLossError as StreamLossError
    from .streams.archive import ArchiveError as ArchiveError
    from .streams.compaction.compactor import Compacted as Compacted
    from .streams.policies.compaction import CompactionPolicy as CompactionPolicy, MergingPolicy as MergingPolicy
    from .streams.errors import (
        CorruptEntryError as CorruptEntryError,
        EndOfStreamError as EndOfStreamError,
        EpochConflictError as EpochConflictError,
        IdleReaderError as IdleReaderError,
        RecordTooLargeError as RecordTooLargeError,
        SchemaError as SchemaError,
        SegmentFormatError as SegmentFormatError,
        SegmentLimitError as SegmentLimitError,
        StagingLostError as StagingLostError,
        StalePositionError as StalePositionError,
        StreamClosedError as StreamClosedError,
        StreamEmptyError as StreamEmptyError,
        TransmitError as TransmitError,
        TruncatedError as TruncatedError,
        TxidOrderError as TxidOrderError,
    )
    from .streams.formats.codec import Compression as Compression
    from .streams.formats.keyed import Codec as Codec, KeyedRecord as KeyedRecord
    from .streams.ledgers import Replication as Replication
    from .streams.maintenance import Maintained as Maintained
    from .namespace.namespace import Namespace as Namespace
    from .streams.operations import Position as Position, StreamInfo as StreamInfo
    from .namespace.opening import open_namespace as open_namespace
    from .security.profiles import kafka_arguments as kafka_arguments
    from .streams.segments.orphans import Orphans as Orphans
    from .streams.policies.writing import Visibility as Visibility, WritePolicy as WritePolicy
    from .streams.publishing.collecting import Collected as Collected
    from .streams.publishing.drafts import SegmentDraft as SegmentDraft
    from .streams.formats.sink_marker import PublishKey as PublishKey
    from .streams.publishing.publisher import Published as Published
    from .streams.publishing.staged import StagedSegment as StagedSegment, Staging as Staging
    from .streams.reading.lost import LostRecords as LostRecords
    from .streams.reading.reader import StreamReader as StreamReader
    from .streams.reading.records import Record as Record
    from .streams.reading.starts import EARLIEST as EARLIEST, LATEST as LATEST, SequenceId as SequenceId, TxId as TxId
    from .streams.reading.subscriptions import Subscriptions as Subscriptions
    from .streams.reading.verify import CheckedSegment as CheckedSegment
    from .streams.retention.choice import (
        OffloadedFiles as OffloadedFiles,
        RetentionMode as RetentionMode,
        RetentionPolicy as RetentionPolicy,
    )
    from .streams.retention.policies import StreamPolicy as StreamPolicy
    from .streams.retention.truncation import Retained as Retained
    from .streams.rows.schema import StreamSchema as StreamSchema
    from .topics.access_admin import AclAdmin as AclAdmin, StoredUser as StoredUser, UserAdmin as UserAdmin
    from .topics.quota_admin import ClientQuota as ClientQuota, QuotaAdmin as QuotaAdmin
    from .topics.quotas import InvalidQuotaError as InvalidQuotaError
    from .topics.acls import InvalidAclError as InvalidAclError
    from .topics.records import TopicRecord as TopicRecord
    from .topics.producer import Produced as Produced
    from .topics.producer import TopicProducer as TopicProducer
    from .topics.credentials import InvalidCredentialError as InvalidCredentialError
    from .topics.errors import (
        GroupNotFoundError as GroupNotFoundError,
        InvalidPartitionsError as InvalidPartitionsError,
        InvalidTopicConfigError as InvalidTopicConfigError,
        InvalidTopicError as InvalidTopicError,
        OldBrokerError as OldBrokerError,
        TopicError as TopicError,
        TopicExistsError as TopicExistsError,
        TopicLimitError as TopicLimitError,
        TopicNotFoundError as TopicNotFoundError,
    )
    from .topics.transactions.admin import (
        TransactionAdmin as TransactionAdmin,
        TransactionInfo as TransactionInfo,
    )
    from .topics.group_admin import (
        GroupAdmin as GroupAdmin,
        GroupInfo as GroupInfo,
        GroupSummary as GroupSummary,
    )
    from .topics.topic_admin import (
        PartitionInfo as PartitionInfo,
        TopicAdmin as TopicAdmin,
        TopicInfo as TopicInfo,
    )
    from .streams.writing.writer import StreamWriter as StreamWriter
    from .types import (
        BookieId as BookieId,
        DigestType as DigestType,
        LedgerState as LedgerState,
        WriteFlag as WriteFlag,
    )
    from .version import __version__ as __version__

_compiled.activate()

_LAZY = {
    "administration.admin": "Admin connect_admin",
    "administration.backup.files": "verify_backup",
    "administration.progress": "Progress",
    "client.client": "BookKeeper BookieInfo connect",
    "client.entry": "LastConfirmedAndEntry LedgerEntry",
    "client.opening": "Opening",
    "client.placement.groups": "BookieGroups",
    "client.reader": "LedgerReader",
    "client.writer": "LedgerAdvWriter LedgerWriter",
    "config": "ClientConfiguration ServerConfiguration",
    "metadata.cluster_state.backup_file": "BackupError",
    "metadata.ledger_metadata": "LedgerMetadata",
    "spark.errors": "ExportError JobError OptionError StreamLossError",
    "streams.archive": "ArchiveError",
    "streams.compaction.compactor": "Compacted",
    "streams.policies.compaction": "CompactionPolicy MergingPolicy",
    "streams.errors": (
        "CorruptEntryError EndOfStreamError EpochConflictError IdleReaderError RecordTooLargeError SchemaError "
        "SegmentFormatError SegmentLimitError StagingLostError StalePositionError StreamClosedError StreamEmptyError "
        "TransmitError TruncatedError TxidOrderError"
    ),
    "streams.formats.codec": "Compression",
    "streams.formats.keyed": "Codec KeyedRecord",
    "streams.ledgers": "Replication",
    "streams.maintenance": "Maintained",
    "namespace.namespace": "Namespace",
    "streams.operations": "Position StreamInfo",
    "namespace.opening": "open_namespace",
    "security.profiles": "kafka_arguments",
    "streams.segments.orphans": "Orphans",
    "streams.policies.writing": "Visibility WritePolicy",
    "streams.publishing.collecting": "Collected",
    "streams.publishing.drafts": "SegmentDraft",
    "streams.formats.sink_marker": "PublishKey",
    "streams.publishing.publisher": "Published",
    "streams.publishing.staged": "StagedSegment Staging",
    "streams.reading.lost": "LostRecords",
    "streams.reading.reader": "StreamReader",
    "streams.reading.records": "Record",
    "streams.reading.starts": "EARLIEST LATEST SequenceId TxId",
    "streams.reading.subscriptions": "Subscriptions",
    "streams.reading.verify": "CheckedSegment",
    "streams.retention.choice": "OffloadedFiles RetentionMode RetentionPolicy",
    "streams.retention.policies": "StreamPolicy",
    "streams.retention.truncation": "Retained",
    "streams.rows.schema": "StreamSchema",
    "topics.access_admin": "AclAdmin StoredUser UserAdmin",
    "topics.acls": "InvalidAclError",
    "topics.records": "TopicRecord",
    "topics.producer": "Produced TopicProducer",
    "topics.credentials": "InvalidCredentialError",
    "topics.quota_admin": "ClientQuota QuotaAdmin",
    "topics.quotas": "InvalidQuotaError",
    "topics.errors": (
        "GroupNotFoundError InvalidPartitionsError InvalidTopicConfigError InvalidTopicError OldBrokerError "
        "TopicError TopicExistsError TopicLimitError TopicNotFoundError"
    ),
    "topics.group_admin": "GroupAdmin GroupInfo GroupSummary",
    "topics.transactions.admin": "TransactionAdmin TransactionInfo",
    "topics.topic_admin": "PartitionInfo TopicAdmin TopicInfo",
    "streams.writing.writer": "StreamWriter",
    "types": "BookieId DigestType LedgerState WriteFlag",
    "version": "__version__",
}
"""The imports under `TYPE_CHECKING`, for run time. `tests/releases/test_surface.py` checks that the two agree."""

_HOMES = {
    name: "errors" for name, value in globals().items() if getattr(value, "__module__", "") == "bookkeeper.errors"
}
_HOMES |= {name: home for home, names in _LAZY.items() for name in names.split()}


def _load(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(importlib.import_module(f"{__name__}.{_HOMES[name]}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted(_HOMES)


if not TYPE_CHECKING:  # type checkers go by the imports above
    __all__ = sorted(_HOMES)
    __getattr__ = _load
