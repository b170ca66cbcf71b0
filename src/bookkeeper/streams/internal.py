"""The interface of `streams/` for the other packages of this project. It is not public API.

They import the public names from `bookkeeper`, and everything else from here. A name's module loads on first use, so
that a command or a Spark worker pays only for what it uses, and pyarrow stays optional.

To add a name, import it under its subject and list it in `_EXPORTS`. Prefer a method of `Stream` to a new name.
"""

# ruff: noqa: F401, I001

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    # A stream and its namespace
    from .stream import Stream
    from .outline import Outline, outline
    from .namespace import Columns
    from .context import NamespaceContext
    from .management import StreamManager, topic_subscribers
    from .dlsn import DLSN, LOWER_BOUND, position_text
    from .errors import SegmentFormatError
    from .ledgers import is_marked, replaceable_read_only, replication_for

    # Writing
    from .arguments import (
        OMITTED,
        HeadersArgument,
        Omitted,
        checked_batch,
        checked_payload,
        checked_record,
        checked_txid,
        chunks,
    )
    from .policy import LARGEST_BODY
    from .accumulator import Batch, Positions, TxidRequest
    from .packing import EncodedEntry, LargeRecord, split_at_large
    from .ownership import LossCallback

    # Publishing segments that other processes wrote
    from .publishing.collecting import LOST_AFTER
    from .publishing.drafts import UNSTAMPED
    from .publishing.marker import Decision, Marker, State as PublishState, decide, decode_marker
    from .publishing.publisher import Publisher
    from .publishing.staging import SINKS, run_path, sink_path

    # Reading and seeking
    from .reading.compacted import CompactedSegment
    from .reading.history import END, Entries, History
    from .reading.queries import last_record
    from .reading.ranges import Layout, SegmentRange, Snapshot
    from .reading.reader import check_count
    from .reading.records import RecordBatch
    from .reading.search import decode_stored
    from .reading.seek import RangePlanner, find_offset_at_latest_time, find_offset_at_time, find_time, position_of
    from .reading.segment_list import has_gap, retained, with_offsets
    from .reading.starts import CLOCK_TXIDS, StartAt, checked_start, shown_time
    from .start_text import FORMS, Last, parse_start, resolved, start_before, parse_reset_target
    from .tags import check_position
    from .first_entry import FirstEntryPosition, legacy_tag, verifiable, with_own_ledger

    # Retention, compaction and offloading
    from .retention.choice import MIN_KEPT
    from .policy_changes import change_policy, policy_in_force, shown_policy
    from .retention.offloaded import Offloaded, compacted_error
    from .space import StreamSpace
    from .topics.usage import Usage, namespace_usage, stream_usage, topic_usage
    from .maintenance import RECOVERED_AT_ONCE
    from .orphans import GRACE_SECONDS, read_intents
    from .intents import INTENTS

    # Names and paths in the metadata store
    from .names.address import parse_namespace
    from .names.federation import PARTS
    from .names.namespaces import settings_path
    from .names.naming import is_reserved, stream_name
    from .names.pages import is_page
    from .names.paths import COMPLETED, IDENTIFIER, RENAMING, LogPaths
    from .names.windows import NEWEST, Focus, is_same_list, omits_older, only_appended

    # Stored formats
    from .formats.binding import HEAD, Binding, decode_binding
    from .formats.blocks import decode_block
    from .formats.codec import MAX_BODY_BYTES
    from .formats.entry import encode_entry, open_entry, producer_codec
    from .formats.keyed import Headers, encode_keyed
    from .formats.producers import SEQUENCES, BatchMarker, ProducerState
    from .formats.records import (
        CONTROL,
        END_TXID,
        HEADER_SIZE,
        LARGEST_PAYLOAD,
        encode_record,
        encode_records,
        leading_control_size,
    )
    from .formats.segment import MAX_RECORDS, PRODUCER_STATE, SegmentMetadata, Survivors, Truncation, decode_segment
    from .formats.stored import StoredRecords

    # Typed rows
    from .rows.ddl import parse_columns
    from .rows.evolution import changes, check_storable, merge
    from .rows.types import DataType, array_of, leaves, map_of, struct_of
    from .rows.values import to_json
    from .record_lines import json_line, keyed_line, parse_keyed_line, value_line

    # Text files
    from .formats.text import (
        MAX_ROW_BYTES,
        NOT_UTF8,
        InputError,
        blocks,
        compression_of,
        count_lines,
        decoded,
        is_encoding,
        is_utf8,
        lines,
        long_row,
        peek,
        take,
        utf8_offset,
        wide_encoding_of,
    )

    # Offloaded files and Arrow columns. These need pyarrow
    from .archive.location import Location, LocationError
    from .archive.parquet import (
        CODEC,
        COLUMNS,
        RAW_PAYLOAD,
        ROW,
        SEGMENT,
        SUMS,
        chunk_rows,
        open_copy,
        opened,
        row_groups,
    )
    from .formats import buffers
    from .formats.buffers import Int64s
    from .formats.columns import (
        FIELDS,
        HEADERS,
        KeyedColumns,
        RecordColumns,
        decode_block_columns,
        decode_columns,
        join_keyed,
        split_keyed,
    )
    from .rows.arrow import arrow_schema, decode_rows, encode_rows
    from .rows.vectors import arrow_type

    # Kafka's topics and brokers
    from .topics.catalog import LOCK_SECONDS, MAX_ATTEMPTS, MAX_PARTITIONS, MAX_REPLICAS, Topics
    from .topics.configs import (
        BOOLEANS,
        LARGEST_RECORD,
        MAX_INT,
        NAMES,
        NUMBERS,
        checked_configs,
        compaction_policy,
        config_warnings,
        default_configs,
        effective_policy,
        largest_record,
        number,
        upgraded_settings,
    )
    from .topics.errors import (
        GroupNotFoundError,
        InvalidPartitionsError,
        InvalidTopicConfigError,
        InvalidTopicError,
        OldBrokerError,
        TopicExistsError,
        TopicLimitError,
        TopicNotFoundError,
    )
    from .topics.members import LEVEL, Endpoint, Node, age_rank, exclude_old_brokers, lowest_level, read_brokers
    from .topics.tables import Rows, SharedValue, Table
    from .topics.reports import BrokerReport, BrokerReports
    from .topics.guards import refuse_partition, refuse_topic, warn_of_groups, warn_of_partitions
    from .topics.topic_admin import offline_partitions
    from .topics.topic import (
        DIRECTORY,
        NO_LEADER,
        OFFSETS_TOPIC,
        Configs,
        Origin,
        State as TopicState,
        Topic,
        check_topic_name,
        decode_topics,
        has_retention,
        is_topic_name,
    )

    # Kafka's consumer groups and offsets
    from .topics.groups import (
        Change,
        CommittedOffset,
        StoredGroup,
        StoredMember,
        TopicPartition,
        apply_change,
        commit_change,
        encode_change,
        generation_change,
        partition_of_group,
        read_groups,
        removal_change,
        replay,
        snapshot_change,
    )
    from .topics.offsets import (
        MAX_EPOCH,
        Lag,
        Progress,
        end_of_epoch,
        epoch_of,
        group_progress,
        groups_lag,
        partition_offsets,
        resume_offset,
        start_offset,
        stream_offsets,
    )

    # Kafka's ACLs and users
    from .topics.acls import (
        CLUSTER_NAME,
        OPERATIONS,
        WILDCARD,
        Acl,
        AclFilter,
        Acls,
        InvalidAclError,
        Operation,
        PatternType,
        Permission,
        ResourceType,
        StoredAcls,
        check_host,
        read_stored,
    )
    from .topics.hosts import is_range, parse_address, parse_range
    from .topics.access_admin import check_effective
    from .topics.credentials import (
        HASHES,
        MAX_ITERATIONS,
        MIN_ITERATIONS,
        ByUser,
        Credential,
        Credentials,
        InvalidCredentialError,
        check_credential,
        check_name,
    )

_EXPORTS = {
    "stream": "Stream",
    "outline": "Outline outline",
    "namespace": "Columns",
    "context": "NamespaceContext",
    "management": "StreamManager topic_subscribers",
    "dlsn": "DLSN LOWER_BOUND position_text",
    "errors": "SegmentFormatError",
    "ledgers": "is_marked replaceable_read_only replication_for",
    "arguments": "OMITTED HeadersArgument Omitted checked_batch checked_payload checked_record checked_txid chunks",
    "policy": "LARGEST_BODY",
    "accumulator": "Batch Positions TxidRequest",
    "packing": "EncodedEntry LargeRecord split_at_large",
    "ownership": "LossCallback",
    "publishing.collecting": "LOST_AFTER",
    "publishing.drafts": "UNSTAMPED",
    "publishing.marker": "Decision Marker PublishState decide decode_marker",
    "publishing.publisher": "Publisher",
    "publishing.staging": "SINKS run_path sink_path",
    "reading.compacted": "CompactedSegment",
    "reading.history": "END Entries History",
    "reading.queries": "last_record",
    "reading.ranges": "Layout SegmentRange Snapshot",
    "reading.reader": "check_count",
    "reading.records": "RecordBatch",
    "reading.search": "decode_stored",
    "reading.seek": "RangePlanner find_offset_at_latest_time find_offset_at_time find_time position_of",
    "reading.segment_list": "has_gap retained with_offsets",
    "reading.starts": "CLOCK_TXIDS StartAt checked_start shown_time",
    "start_text": "FORMS Last parse_start resolved start_before parse_reset_target",
    "tags": "check_position",
    "first_entry": "FirstEntryPosition legacy_tag verifiable with_own_ledger",
    "retention.choice": "MIN_KEPT",
    "policy_changes": "change_policy policy_in_force shown_policy",
    "retention.offloaded": "Offloaded compacted_error",
    "space": "StreamSpace",
    "topics.usage": "Usage namespace_usage stream_usage topic_usage",
    "maintenance": "RECOVERED_AT_ONCE",
    "orphans": "GRACE_SECONDS read_intents",
    "intents": "INTENTS",
    "names.address": "parse_namespace",
    "names.federation": "PARTS",
    "names.namespaces": "settings_path",
    "names.naming": "is_reserved stream_name",
    "names.pages": "is_page",
    "names.paths": "COMPLETED IDENTIFIER RENAMING LogPaths",
    "names.windows": "NEWEST Focus is_same_list omits_older only_appended",
    "formats.binding": "HEAD Binding decode_binding",
    "formats.blocks": "decode_block",
    "formats.codec": "MAX_BODY_BYTES",
    "formats.entry": "encode_entry open_entry producer_codec",
    "formats.keyed": "Headers encode_keyed",
    "formats.producers": "SEQUENCES BatchMarker ProducerState",
    "formats.records": (
        "CONTROL END_TXID HEADER_SIZE LARGEST_PAYLOAD encode_record encode_records leading_control_size"
    ),
    "formats.segment": "MAX_RECORDS PRODUCER_STATE SegmentMetadata Survivors Truncation decode_segment",
    "formats.stored": "StoredRecords",
    "rows.ddl": "parse_columns",
    "rows.evolution": "changes check_storable merge",
    "rows.types": "DataType array_of leaves map_of struct_of",
    "rows.values": "to_json",
    "record_lines": "json_line keyed_line parse_keyed_line value_line",
    "formats.text": (
        "MAX_ROW_BYTES NOT_UTF8 InputError blocks compression_of count_lines decoded is_encoding is_utf8 lines "
        "long_row peek take utf8_offset wide_encoding_of"
    ),
    "archive.location": "Location LocationError",
    "archive.parquet": "CODEC COLUMNS RAW_PAYLOAD ROW SEGMENT SUMS chunk_rows open_copy opened row_groups",
    "formats": "buffers",
    "formats.buffers": "Int64s",
    "formats.columns": (
        "FIELDS HEADERS KeyedColumns RecordColumns decode_block_columns decode_columns join_keyed split_keyed"
    ),
    "rows.arrow": "arrow_schema decode_rows encode_rows",
    "rows.vectors": "arrow_type",
    "topics.catalog": "LOCK_SECONDS MAX_ATTEMPTS MAX_PARTITIONS MAX_REPLICAS Topics",
    "topics.configs": (
        "BOOLEANS LARGEST_RECORD MAX_INT NAMES NUMBERS checked_configs compaction_policy config_warnings "
        "default_configs effective_policy largest_record number upgraded_settings"
    ),
    "topics.errors": (
        "GroupNotFoundError InvalidPartitionsError InvalidTopicConfigError InvalidTopicError OldBrokerError "
        "TopicExistsError TopicLimitError TopicNotFoundError"
    ),
    "topics.members": "LEVEL Endpoint Node age_rank exclude_old_brokers lowest_level read_brokers",
    "topics.tables": "Rows SharedValue Table",
    "topics.reports": "BrokerReport BrokerReports",
    "topics.guards": "refuse_partition refuse_topic warn_of_groups warn_of_partitions",
    "topics.topic_admin": "offline_partitions",
    "topics.topic": (
        "DIRECTORY NO_LEADER OFFSETS_TOPIC Configs Origin TopicState Topic check_topic_name decode_topics "
        "has_retention is_topic_name"
    ),
    "topics.groups": (
        "Change CommittedOffset StoredGroup StoredMember TopicPartition apply_change commit_change encode_change "
        "generation_change partition_of_group read_groups removal_change replay snapshot_change"
    ),
    "topics.offsets": (
        "Lag Progress end_of_epoch epoch_of group_progress groups_lag partition_offsets resume_offset start_offset "
        "MAX_EPOCH stream_offsets"
    ),
    "topics.acls": (
        "CLUSTER_NAME OPERATIONS WILDCARD Acl AclFilter Acls InvalidAclError Operation PatternType Permission "
        "ResourceType StoredAcls check_host read_stored"
    ),
    "topics.hosts": "is_range parse_address parse_range",
    "topics.access_admin": "check_effective",
    "topics.credentials": (
        "HASHES MAX_ITERATIONS MIN_ITERATIONS ByUser Credential Credentials InvalidCredentialError check_credential "
        "check_name"
    ),
}
"""The imports above, for run time. `tests/test_architecture.py` checks that the two agree."""

_HOMES = {name: module for module, names in _EXPORTS.items() for name in names.split()}
_ORIGINAL_NAMES = {"PublishState": "State", "TopicState": "State"}


def _load(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    original = _ORIGINAL_NAMES.get(name, name)
    # Unlike `import_module`, this also loads a name that is a submodule.
    return getattr(__import__(f"{__package__}.{_HOMES[name]}", fromlist=[original]), original)


if not TYPE_CHECKING:  # a type checker that sees this accepts any name
    __getattr__ = _load
