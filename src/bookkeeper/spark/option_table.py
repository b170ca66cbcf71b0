"""Every option of the data source, with its type, default, description and the operations that accept it.

Validation and docs/spark-options.md both come from this table. Rules that relate several options are in the classes
that read them: `ReadOptions`, `StreamOptions`, `TableOptions` and `SinkOptions`.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable, Iterable, Mapping
from enum import Flag, auto
from functools import partial
from typing import Any, NamedTuple

from ..units import parse_rate
from . import values
from .errors import OptionError


class Operation(Flag):
    """The kinds of read and write that an option can apply to. `QUERY` in a name means a streaming read."""

    LEDGER_BATCH = auto()
    LEDGER_QUERY = auto()
    STREAM_BATCH = auto()
    STREAM_QUERY = auto()
    LEDGER_TABLE = auto()
    OTHER_TABLE = auto()
    EXACTLY_ONCE = auto()
    AT_LEAST_ONCE = auto()

    LEDGERS = LEDGER_BATCH | LEDGER_QUERY
    STREAMS = STREAM_BATCH | STREAM_QUERY
    QUERIES = LEDGER_QUERY | STREAM_QUERY
    TABLES = LEDGER_TABLE | OTHER_TABLE
    READS = LEDGERS | STREAMS | TABLES
    WRITES = EXACTLY_ONCE | AT_LEAST_ONCE


class ValueType(NamedTuple):
    """The type of an option: its label in docs/spark-options.md, and the function that parses its value."""

    label: str
    parse: Callable[[Mapping[str, str], str], Any]


def _one_of(*choices: str) -> ValueType:
    return ValueType(", ".join(f"`{each}`" for each in choices), partial(values.choice, choices=choices))


TEXT = ValueType("text", lambda given, name: given[name.lower()])
LIST = ValueType("list", values.names)
REGEX = ValueType("regular expression", values.pattern)
BOOLEAN = ValueType("boolean", values.flag)
INTEGER = ValueType("integer ≥ 0", partial(values.number, least=0))
COUNT = ValueType("integer ≥ 1", partial(values.number, least=1))
SIZE = ValueType("size", values.size)
SIZE_OR_ZERO = ValueType("size or 0", partial(values.size, zero=True))
RATE = ValueType("rate", partial(values.size, parse=parse_rate))
DURATION = ValueType("duration", values.seconds)

CLIENT, METADATA = "bk.<setting>", "ledgerMetadata.<key>"


class Section(NamedTuple):
    """A group of options that the same kinds of read or write accept."""

    title: str
    operations: Operation
    refusal: str
    """The error message when one of these options is given to a read or write that does not accept it."""
    options: Mapping[str, tuple[ValueType, str | None, str]]
    """The type, default and description of each option."""


SECTIONS = (
    Section("All reads and writes", Operation.READS | Operation.WRITES, "", {
        "uri": (TEXT, "", "For streams and topics the namespace URI, for ledgers the metadata service URI. Required "
                "without `profile`; with it, a namespace's path suffices, and the default is `/streams`"),
        "profile": (TEXT, None, "Path of a [profile](operate/connect-clients.md) on the driver and the executors"),
        "metadataTimeout": (DURATION, "30s", "Timeout for connecting to the metadata service"),
        CLIENT: (TEXT, None, "Any client [setting](settings.md), such as `bk.speculativeReadTimeout`"),
    }),
    Section("All reads", Operation.READS, "", {
        "columns": (LIST, None, "Columns to read; `.schema(...)` also works. Spark does not prune them by itself"),
    }),
    Section("Reading ledgers or streams", Operation.LEDGERS | Operation.STREAMS, "", {
        "where": (TEXT, None, "A [filter](reference/spark.md#filters) on `ledger_id` and `entry_id` of ledgers, or on "
                  "`txid`, `timestamp`, `sequence_id` and `segment` of streams. "
                  "Stored columns such as `address.city` also "
                  "take `!=`, `not in`, `not between` and `is [not] null`; put one with those four names in backticks. "
                  "A query may change its filter on restart, and its trigger limits count unfiltered records"),
        "password": (TEXT, "", "Ledger password"),
        "passwordFile": (TEXT, None, "Instead of `password`: a file with it, on the driver and every executor"),
        "failOnDataLoss": (BOOLEAN, "true", "`false` skips deleted, truncated and lost data with a warning in the log. "
                           "Unreachable bookies and unreadable archive files still fail the query"),
        "targetPartitionBytes": (SIZE, "128m", "Payload per task, at most"),
        "minPartitions": (COUNT, None, "Minimum number of tasks, given enough entries. Unless you set this option, "
                          "`targetPartitionBytes` or `maxBytesPerSecond`, a read gets a task per 4 MiB, up to the "
                          "number of its streams or the driver's cores. A large one gets a task per 32 MiB, up to 256"),
        "maxRecordsPerPartition": (COUNT, None, "Maximum entries per task; for streams, estimated records"),
        "maxBatchBytes": (SIZE, "4m", "Size of an Arrow batch, at most `64m`; one entry may exceed it"),
        "maxBatchRows": (COUNT, "65536", "Maximum rows in an Arrow batch"),
        "readConcurrency": (COUNT, "8", "Requests in flight per task, each holding 2 to 4 MiB"),
        "maxBytesPerSecond": (RATE, None, "Read limit per task; per task and bookie for `verify=all` and scrubs"),
        "readTimeout": (DURATION, "10s", "Timeout for a bookie's response"),
    }),
    Section("Reading streams and topics", Operation.STREAMS, "requires the stream option", {
        "stream": (TEXT, None, "One stream. Set exactly one of this and the next six options"),
        "streams": (LIST, None, "Several streams. A read has at most 5,000 streams or partitions"),
        "streamPattern": (REGEX, None, "All streams whose full name matches"),
        "subscribe": (LIST, None, "[Topics](pipelines/spark.md#write-and-read-a-topic) to read"),
        "topic": (LIST, None, "An alias of `subscribe`"),
        "subscribePattern": (REGEX, None, "All topics whose full name matches"),
        "assign": (TEXT, None, 'Some partitions of topics: `{"orders": [0, 2]}`'),
        "waitForStream": (DURATION, None, "How long to wait for a named stream or topic to be created"),
        "rowMode": (_one_of("auto", "native", "kafka", "typed"), "auto", "`auto` gives typed rows if all streams are "
                    "typed at `load()`, with the union of their columns. `native` gives records with encoded payloads, "
                    "and `kafka` Kafka's columns. `typed` requires a schema"),
        "includeHeaders": (BOOLEAN, "false", "Add `headers` to Kafka's columns"),
        "malformedRows": (_one_of("fail", "null"), "fail", "The result for a record of a typed stream that another "
                          "client wrote without the schema"),
        "tombstones": (_one_of("fail", "skip"), "fail", "A typed read without the column `_deleted` fails at a "
                       "[tombstone](reference/spark.md#deletions). `skip` omits tombstones from any typed read"),
        "txidAsTimestamp": (BOOLEAN, "true", "Set `false` if transaction ids are not times"),
        "readFrom": (_one_of("auto", "ledger", "archive"), "auto", "For offloaded segments: `auto` prefers the ledger, "
                     "`archive` prefers the file, `ledger` ignores files"),
        "failOnSourceChange": (BOOLEAN, "true", "`false` reads on after a "
                               "[change of the source](reference/spark.md#changes-of-the-source), which can omit data"),
        "startingTimestamp": (INTEGER, None, "Start at the first record at or after this time, in epoch milliseconds"),
        "startingOffsetsByTimestamp": (TEXT, None, 'The same per stream: `{"clicks": 1700000000000}`'),
        "timestampMode": (_one_of("filter", "kafka"), None, "In a batch read of a keyed stream, `filter` scans for the "
                          "rows between the times. `kafka` turns each time into an offset, as Kafka and `readStream` "
                          "do, and so includes late records. The default is `filter`, but a batch read of topics by "
                          "time must choose"),
        "startingTxid": (INTEGER, None, "Start at the first record with at least this transaction id"),
        "startingOffsetsByTimestampStrategy": (_one_of("error", "latest"), "error",
                                               "`latest` starts at the end if no record is late enough"),
    }),
    Section("Starting offsets", Operation.STREAMS | Operation.QUERIES, "requires the stream option or readStream", {
        "startingOffsets": (TEXT, None, "`earliest` (the default for `read`), `latest` (for `readStream`), or "
                            '[positions](reference/spark.md#streams) such as `{"clicks": "1/0/2990"}` or the '
                            '`endOffset` in a progress report. For ledgers, entry ids: `{"5": 17}`. '
                            "Of several starting options, the first listed wins"),
    }),
    Section("Ending offsets", Operation.STREAM_BATCH, "requires the stream option and read; a query has no end", {
        "endingTimestamp": (INTEGER, None, "Exclusive end of a batch read of streams, in epoch milliseconds"),
        "endingOffsetsByTimestamp": (TEXT, None, "The same per stream"),
        "endingTxid": (INTEGER, None, "Exclusive end as a transaction id"),
        "endingOffsets": (TEXT, "latest", "Exclusive end as [positions](reference/spark.md#streams)"),
    }),
    Section("Streaming reads", Operation.QUERIES, "valid only with readStream", {
        "maxRecordsPerTrigger": (COUNT, None, "Maximum records per batch, over all streams"),
        "maxOffsetsPerTrigger": (COUNT, None, "An alias of `maxRecordsPerTrigger`"),
        "maxEntriesPerTrigger": (COUNT, None, "Maximum entries per batch, counting those that compaction has removed"),
        "maxBytesPerTrigger": (SIZE, None, "Maximum bytes per batch"),
        "minOffsetsPerTrigger": (COUNT, None, "Records to wait for, except in a run's first batch and `availableNow`"),
        "minEntriesPerTrigger": (COUNT, None, "Instead of `minOffsetsPerTrigger`: entries to wait for"),
        "maxTriggerDelay": (DURATION, "15min", "The longest wait for those records or entries"),
        "minPollInterval": (DURATION, "1s", "How often an idle query checks for new records and streams"),
        "sourceId": (TEXT, None, "Store progress as this subscriber, so that retention keeps unread records. Delete "
                     "the subscriber when you retire the query"),
    }),
    Section("Selecting ledgers", Operation.LEDGERS | Operation.LEDGER_TABLE, "applies to ledgers, not to streams", {
        "ledgers": (TEXT, None, "`5,10-20,100-` or `all`. A single id must exist; a range may have gaps"),
        "path": (TEXT, None, "The argument of `load()`, instead of `ledgers`"),
        "ledgersFrom": (INTEGER, None, "First id of a range, instead of `ledgers`"),
        "ledgersTo": (INTEGER, None, "Last id of that range, inclusive"),
    }),
    Section("Custom metadata", Operation.READS & ~Operation.OTHER_TABLE, "", {
        METADATA: (TEXT, None, "Select ledgers with this value. Keys are case-insensitive. No effect on streams"),
    }),
    Section("Reading ledgers", Operation.LEDGERS, "applies to ledgers, not to streams", {
        "entriesFrom": (INTEGER, "0", "First entry id to read in each ledger"),
        "entriesTo": (INTEGER, None, "Last entry id to read in each ledger, inclusive"),
        "passwords": (TEXT, "given", '`metadata` takes them from the ledger metadata. With `{"5,10-20": "a", "30-": '
                      '"b"}`, the first match wins and `password` covers the rest'),
        "openLedgers": (_one_of("lac", "skip", "recover"), "lac", "`lac` reads up to the last add confirmed, which "
                        "includes an idle writer's last entry after `explicitLacInterval`. `skip` omits open ledgers, "
                        "and `recover` **fences the writer** and closes the ledger"),
        "verify": (_one_of("one", "all"), "one", "`all` reads and checks every replica"),
    }),
    Section("Metadata tables", Operation.TABLES, "metadata tables support read, not readStream", {
        "table": (_one_of("ledgers", "fragments", "bookies", "streams", "segments", "sinks"), None,
                  "The [metadata table](reference/spark.md#metadata-as-tables) to read. The first three need the "
                  "metadata service URI, and the others the namespace URI. "
                  "The first two accept a selection of ledgers"),
    }),
    Section("All writes", Operation.WRITES, "", {
        "stream": (TEXT, None, "Target for rows that name no stream. It overrides a column that comes unchanged from a "
                   "source. If a topic has this name, the whole topic is the target"),
        "topic": (TEXT, None, "Instead of `stream`: a [topic](pipelines/spark.md#write-and-read-a-topic). It "
                  "overrides a `topic` column. A missing topic is created with one partition"),
        "delivery": (_one_of("exactly-once", "at-least-once"), "exactly-once",
                     "`at-least-once` gives [low-latency appends](reference/spark.md#low-latency-appends), and cannot "
                     "overwrite"),
        "rowMode": (_one_of("auto", "native", "typed", "kafka"), "auto", "`auto` writes typed rows unless the columns "
                    "are just those of a record. `typed` and `native` force either, and `kafka` ignores extra columns"),
        "createStreams": (BOOLEAN, "true", "Create missing streams"),
        "compression": (_one_of("none", "lz4"), "none", "Compression of entries"),
        "maxLedgersPerTask": (COUNT, "64", "Maximum streams that one task writes, besides the partitions of topics"),
        "commitTimeout": (DURATION, "600s", "How long a commit waits for another writer or the metadata store"),
        "checkpointLocation": (TEXT, None, "Spark's checkpoint, which the sink reads to recognise replays"),
        "queryName": (TEXT, None, "Spark's name for the query"),
    }),
    Section("Writing typed rows", Operation.WRITES, "", {
        "keyColumn": (TEXT, None, "Also store this column as the record's key. Numbers and dates become text"),
        "timestampColumn": (TEXT, None, "Also store this timestamp, date or epoch-millisecond column as the record's "
                            "time. A date or `timestamp_ntz` is in the session's zone"),
        "txidColumn": (TEXT, None, "Also use this column as the transaction id"),
        "deletedColumn": (TEXT, None, "Where this boolean column is true, write a "
                          "[tombstone](reference/spark.md#deletions) for the key instead of the row. Not stored. "
                          "With `keyColumn`, the default is `_deleted`; an empty value stores all rows as they are"),
        "omitColumns": (LIST, "", "Columns to leave out of the row, such as a computed key"),
        "streamColumn": (TEXT, None, "Names each row's stream; null means `stream`. Not stored"),
        "rawColumn": (TEXT, None, "Where this column is not null, store its bytes instead of the row. With "
                      "`streamColumn`, this writes dead letters in the same transaction"),
    }),
    Section("Exactly-once writes", Operation.EXACTLY_ONCE, "not supported with delivery=at-least-once", {
        "sinkId": (TEXT, None, "Name under which committed batches are recorded; by default the query's id"),
        "epoch": (INTEGER, None, "Batch number for `df.write`, with `sinkId`. A [replay](reference/spark.md#replays) "
                  "writes nothing; a lower number is an error"),
        "fingerprint": (TEXT, None, "With `epoch`: text that identifies the batch's input. The rows are then not "
                        "compared, so **it must change whenever the input does**"),
        "skipEpoch": (INTEGER, None, "Discard this batch number without a comparison if it is the last one committed"),
        "strictReplay": (BOOLEAN, "true", "If `false`, equal row counts can identify a "
                         "[replay](reference/spark.md#replays). No effect in `update` mode on Spark Connect"),
        "overwriteUnread": (BOOLEAN, "false", "Let an overwrite replace records that a subscriber has not read"),
        "sinkIdReset": (BOOLEAN, "false", "Take over a `sinkId`. `df.write` then writes anything but a replay of the "
                        "last batch, so set it only once"),
        "mergeTargetBytes": (SIZE_OR_ZERO, "16m", "Merge smaller task outputs into one segment; `0` disables merging"),
        "mergeMaxBytes": (SIZE, "64m", "Maximum bytes that the driver copies for merging, per batch"),
    }),
)  # fmt: skip

INGEST_OPTIONS = {
    "Choosing files": {
        "fileKind": "`logs`, `deliveries` or `cumulative`; the checkpoint remembers it. The default, `auto`, stores "
                    "new files, continues growing ones, and stops at one that "
                    "[may be new or a copy](reference/ingest.md#files-of-an-unstated-kind)",
        "fileIdentity": "With `fileKind=auto`: `path` makes every new path a new file, including copies that earlier "
                        "runs skipped. `content` skips copies, and stores only the further rows of a file that starts "
                        "with a stored one",
        "changedFiles": "By default, an edited or replaced file stops the job. `store` stores it in full, and `skip` "
                        "reports it. `accept` stores the new and corrected rows of a cumulative export",
        "skipCopies": "Whether to skip or store a file that may be a copy, instead of stopping. With `logs`, it "
                      "applies when a log starts with all of a rotation. By default, that rotation is skipped if it "
                      "has 1 KiB of varied lines, unless the log was also moved since the last run. `true` skips it "
                      "after a move too, and skips a shorter one without a move. `false` stores it once the log is "
                      "written to",
        "settleTime": "How long a file must be unchanged to count as complete. By default, an unfinished last line "
                      "waits [while the file is open](reference/ingest.md#files-and-checkpoints), and for 60 seconds "
                      "if the file has grown. A new file does not wait otherwise, except for one interval in "
                      "continuous ingest",
        "recursiveFileLookup": "`true` reads all subdirectories, and takes no columns from their names",
        "pathGlobFilter": "A pattern for file names. If it ends in a suffix such as `.tmp`, those files are read too",
        "basePath": "The directory below which `name=value` adds a column; by default the source",
        "fileNameOnly": "`true` identifies a file by its name without its directory",
        "latestFirst": "Order files by modification time: the newest first if `true`, the oldest if `false`",
        "maxFileAge": "Skip files that are this much older than the newest one. By default there is no limit",
        "maxFilesPerTrigger": "Maximum files per batch, by default 1,000",
        "maxBytesPerTrigger": "Maximum bytes per batch, by default `16g`",
        "cleanSource": "`delete` or `archive` [removes stored files](pipelines/ingest.md#delete-the-loaded-files). A "
                       "file that cannot be removed fails the run that stored it",
        "sourceArchiveDir": "The target of `cleanSource=archive`, on the source's file system",
    },
    "Parsing": {
        "checkColumns": "`false` stores a file whose columns seem renamed or unrelated, with a warning",
        "allowSparkReader": "`true` permits Spark's own reader, which may alter values",
        "encoding, charset": "The encoding of files without a byte order mark, such as `windows-1252` or `utf-16-le`; "
                             "by default UTF-8. It is not verified. For mixed encodings, run once for each, with the "
                             "same checkpoint and a `pathGlobFilter`",
        "lineSep": "Text and JSON: the line separator",
        "wholetext": "Text: `true` stores each file as one record",
        "multiLine": "JSON: whether values span lines. By default this is detected",
        "allowNonNumericNumbers": "JSON: `true` accepts `NaN` and infinities",
        "header": "CSV: `true` matches columns by name, ignoring case. Otherwise they are named by the schema, or "
                  "`_c0`, `_c1` and so on. The checkpoint remembers it",
        "sep, delimiter": "CSV: the delimiter, by default [detected](spec/streams.md#187-parsing) for each file",
        "quote, escape": "CSV: the quote character, and the character that escapes it",
        "comment": "CSV: the character that starts a line to ignore",
        "skipRows": "CSV: the number of lines to skip at the start of every file",
        "allowShortRows": "CSV: `true` reads missing last fields as null",
        "unitsRow, totalsRow": "CSV: `skip` or `keep` a row of units below the header, or of totals at the end. By "
                               "default it is a bad row",
        "decimalSeparator": "CSV: `,` reads numbers such as `1.300,25`, and `.` those such as `1,300.25`",
        "nullValue": "CSV: the text that stands for null",
        "inferSchema": "CSV: `true` picks types that hold every value, so `01234` stays a string",
        "ignoreLeadingWhiteSpace, ignoreTrailingWhiteSpace": "CSV: `true` trims the fields",
        "dateFormat, timestampFormat, timestampNTZFormat": "CSV and JSON: Spark's pattern for top-level columns of "
                                                           "that type. The default is ISO 8601",
        "mode, enforceSchema, mergeSchema": "Values other than `FAILFAST`, `false` and `true`, respectively, need "
                                            "Spark's own reader",
    },
}  # fmt: skip
"""Descriptions of ingest's reader options, which `ReaderOptions` validates. A key may name several options."""

_CATALOG_OPTIONS = ("provider", "owner", "location", "comment", "tblproperties")
"""The options that Spark adds to a catalog table."""

_KAFKA_EQUIVALENTS = {
    "kafka.bootstrap.servers": "uri",
    "kafka.group.id": "sourceId, which stores the query's position as a subscriber",
    "groupidprefix": "sourceId, which stores the query's position as a subscriber",
    "kafka.compression.type": "compression",
    "kafkaconsumer.polltimeoutms": "readTimeout",
}


class OptionValues:
    """The options that a user gave to a read or a write. As everywhere in Spark, their names ignore case."""

    def __init__(self, options: Mapping[str, str], *, write: bool = False) -> None:
        self._options = options
        self._texts = {key.lower(): value for key, value in options.items()}
        self._side = Operation.WRITES if write else Operation.READS
        self._sections = {name: each for each in SECTIONS if each.operations & self._side for name in each.options}

    def __contains__(self, name: str) -> bool:
        assert name in self._sections, name
        return name.lower() in self._texts

    def __getitem__(self, name: str) -> Any:
        """Return an option's parsed value, else its default, else None. Raises `OptionError`."""
        kind, default, _ = self._sections[name].options[name]
        text = self._texts.get(name.lower(), default)
        return None if text is None else kind.parse({name.lower(): text}, name)

    def prefixed(self, name: str) -> dict[str, str]:
        """Return the options of a family such as `bk.<setting>`, without their prefix."""
        return {key.partition(".")[2]: value for key, value in self._options.items() if _matches(key, name)}

    def validate(self, operation: Operation, refusal: str = "") -> None:
        """Raise `OptionError` for an unknown option, or one that does not apply to `operation`. `refusal` overrides the
        error message for an option that does not apply."""
        for key in self._options:
            section = next((each for name, each in self._sections.items() if _matches(key, name)), None)
            if section is None:
                raise OptionError(self._unknown(key))
            if not section.operations & operation:
                raise OptionError(f"{key}: {refusal or section.refusal}")

    def refuse(self, name: str, why: str) -> None:
        """Raise `OptionError` if the option is set."""
        if name in self:
            raise OptionError(f"{name}: {why}")

    def _unknown(self, key: str) -> str:
        if key.lower() in _CATALOG_OPTIONS:
            return (
                "ledgers cannot be tables of a catalog (CREATE TABLE, saveAsTable): Spark forgets the options of a "
                "Python data source's table. CREATE TEMPORARY VIEW ... USING bookkeeper OPTIONS (...) works"
            )
        subject = "a write has" if self._side is Operation.WRITES else "there is"
        return f"{subject} no option {key}{suggestion(key, self._sections)}"


def _matches(key: str, name: str) -> bool:
    prefix, family, _ = name.lower().partition("<")
    return key.lower().startswith(prefix) if family else key.lower() == prefix


def suggestion(key: str, names: Iterable[str]) -> str:
    """Return an error message's hint at what an unknown option name was meant to be, or an empty string."""
    if key.lower() in _KAFKA_EQUIVALENTS:
        return f"; the equivalent of this Kafka option is {_KAFKA_EQUIVALENTS[key.lower()]}"
    if key.lower().startswith(("kafka.", "fetchoffset.")):
        return "; remove it, because no Kafka client is involved. The option profile has the credentials"
    known = {name.lower(): name for name in names}
    near = difflib.get_close_matches(key.lower(), known, 1)
    return f"; did you mean {known[near[0]]}?" if near else ""


_REFERENCE_INTRO = """# Spark options

The options of the [Spark connector](pipelines/spark.md),
generated from `src/bookkeeper/spark/option_table.py` by `make docs`.
Names are case-insensitive, and lists are comma-separated.
[Sizes, rates and durations](reference/configuration.md#units) take
units such as `64m` and `12h`."""

_INGEST_INTRO = """
## Ingest

[Ingest](pipelines/ingest.md) takes these options with `-o`, or in Python as `reading={...}`. Any other option needs
`allowSparkReader=true`, and hands the run to [Spark's own reader](reference/ingest.md#sparks-own-reader). That reader
also takes Hadoop's `.deflate`, `.snappy` and `.lz4` formats, Spark-specific Parquet types, and `_metadata` or
`input_file_name()` in an expression."""


def reference_page() -> str:
    """Return the text of docs/spark-options.md, which lists every option."""
    lines = [_REFERENCE_INTRO]
    for section in SECTIONS:
        lines.append(f"\n## {section.title}\n\n| Option | Value | Default | Meaning |\n|---|---|---|---|")
        for name, (kind, default, meaning) in section.options.items():
            lines.append(f"| `{name}` | {kind.label} | {f'`{default}`' if default else ''} | {meaning} |")
    lines.append(_INGEST_INTRO)
    for title, options in INGEST_OPTIONS.items():
        lines.append(f"\n### {title}\n\n| Option | Meaning |\n|---|---|")
        lines += [f"| `{names.replace(', ', '`, `')}` | {meaning} |" for names, meaning in options.items()]
    return "\n".join(lines) + "\n"
