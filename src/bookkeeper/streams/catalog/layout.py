"""Declares every record of a namespace: its place, its format and who may write it (spec streams §3). No I/O.

The gateway's rules for the roles `read` and `write`, backups, deletion, renaming and sweeping all derive from `LAYOUT`.
So a new kind of record needs one row here. A *directory* is a row's record together with all records below it.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from urllib.parse import quote, unquote

STREAM_ROOT = "<default>"
"""The child of `<namespace>/<stream name>` that holds the stream's records. The name is DistributedLog's."""


class Scope(Enum):
    """What a directory belongs to, which decides where it is and when it is deleted."""

    NAMESPACE = auto()
    """It is below the namespace, and belongs to no single stream."""
    STREAM = auto()
    """It is below each stream's root, and is deleted and renamed with the stream."""
    STREAM_NAME = auto()
    """It is below the namespace, and has one child per stream, which is deleted and renamed with the stream."""
    INCARNATION = auto()
    """Like `STREAM_NAME`, but the child's name also has the stream's incarnation, so no later stream inherits it. The
    child ends when its stream is deleted or renamed, and a restore gives it the stream's new incarnation."""


class Format(Enum):
    """The encoding of a row's record, or of the records below it if it has any. A record may also be empty."""

    EMPTY = auto()
    DECIMAL = auto()
    TEXT = auto()
    JSON = auto()
    CHECKSUMMED_JSON = auto()
    BINARY = auto()
    SEGMENT = auto()
    """DistributedLog's text format for a segment's metadata, with one segment per line."""
    LOCK = auto()
    """One ephemeral sequential child for each client that holds or awaits the lock."""


class Access(Enum):
    """What a profile with the role `write` may do. The role `full` may do everything, and `read` changes nothing."""

    WRITE = auto()
    """It may create, change and delete the directory's records."""
    CREATE = auto()
    """It may create the directory's own record, but not delete it. The children have their own rows."""
    READ = auto()
    NONE = auto()
    """It may not even read the records."""


class Backup(Enum):
    """How backups treat the children of a directory."""

    COPIED = auto()
    OMITTED = auto()
    """They are short-lived, so a backup does not read them."""
    REBUILT = auto()
    """They are outdated in any backup. A restore leaves the directory empty, which makes brokers rebuild it."""


@dataclass(frozen=True, slots=True)
class Directory:
    """One row of the layout."""

    name: str
    """The path below the namespace, or with `Scope.STREAM` below the stream's root."""
    scope: Scope
    format: Format
    access: Access
    depth: int | None = 0
    """How many levels of records are below it. None if that varies, or if its children have their own rows."""
    backup: Backup = Backup.COPIED
    is_secret: bool = False
    """Whether the role `read` may not read it either."""

    @property
    def is_per_stream(self) -> bool:
        """Whether the directory is outside the streams, and has one child for each."""
        return self.scope in (Scope.STREAM_NAME, Scope.INCARNATION)

    @property
    def has_nested_children(self) -> bool:
        """Whether its children can have children."""
        return self.depth is None or self.depth > 1

    def below(self, parent: str) -> str:
        """Return the directory's path, given the path of its namespace or of its stream's root."""
        return f"{parent}/{self.name}"

    def child_for(self, namespace: str, stream: str, incarnation: int = 0) -> str:
        """Return the path of a stream's child in a directory that has one child per stream."""
        assert self.is_per_stream
        child = quote(stream, safe="")
        if self.scope is Scope.INCARNATION:
            child = f"{child}.{incarnation}"
        return f"{self.below(namespace)}/{child}"

    def stream_of(self, child: str) -> str:
        """Return the name of the stream that a child belongs to. The inverse of `child_for`."""
        assert self.is_per_stream
        if self.scope is Scope.INCARNATION:
            child = child.rpartition(".")[0]
        return unquote(child)


# --- below a stream's root: DistributedLog's records ---

MAX_TXID = Directory("maxtxid", Scope.STREAM, Format.DECIMAL, Access.WRITE)
"""The highest transaction id of the completed segments."""
VERSION = Directory("version", Scope.STREAM, Format.BINARY, Access.WRITE)
"""The version of this layout, or both names while the stream is being renamed (`renaming`)."""
WRITE_LOCK = Directory("lock", Scope.STREAM, Format.LOCK, Access.WRITE, depth=1)
READ_LOCK = Directory("readLock", Scope.STREAM, Format.LOCK, Access.WRITE, depth=1)
SEGMENTS = Directory("ledgers", Scope.STREAM, Format.SEGMENT, Access.WRITE, depth=1)
"""The highest segment number in decimal, and a child for each segment or page of segments (`segments`, `pages`)."""
ALLOCATION = Directory("allocation", Scope.STREAM, Format.DECIMAL, Access.WRITE)
"""The id of a ledger that was created for the next segment (`allocation`)."""
SUBSCRIBERS = Directory("subscribers", Scope.STREAM, Format.TEXT, Access.WRITE, depth=3)
"""Each subscriber's position, with its lock below it (`subscribers`)."""

# --- below a stream's root: unknown to DistributedLog ---

REUSED = Directory("reused", Scope.STREAM, Format.TEXT, Access.WRITE)
"""Exists if the stream's segment numbers may have been used before, so that positions need a tag."""
TOPIC = Directory("topic", Scope.STREAM, Format.TEXT, Access.WRITE)
"""The random value from which the topic's id derives, if an existing stream was made a topic."""
PRODUCERS = Directory("producers", Scope.STREAM, Format.CHECKSUMMED_JSON, Access.WRITE)
"""The state of Kafka's idempotent producers, once the ledger that had it is deleted."""
ABORTED = Directory("aborted", Scope.STREAM, Format.BINARY, Access.WRITE, depth=1)
"""The index of records that belong to aborted Kafka transactions (`aborted_index`)."""
COMPACTION = Directory("compaction", Scope.STREAM, Format.SEGMENT, Access.WRITE, depth=1)
"""The ledgers that compaction is writing or has replaced (`compaction_ledgers`)."""

# --- below the namespace: one child per stream ---

STREAM_SETTINGS = Directory(".config/streams", Scope.STREAM_NAME, Format.JSON, Access.WRITE, depth=1)
TRUNCATION_MARKS = Directory(".retention", Scope.INCARNATION, Format.JSON, Access.WRITE, depth=1)
OFFLOAD_INDEXES = Directory(".offload", Scope.INCARNATION, Format.JSON, Access.WRITE, depth=2)

# --- below the namespace: shared by its streams ---

CLUSTER = Directory(".cluster", Scope.NAMESPACE, Format.TEXT, Access.READ)
"""The instance id of the cluster that stores the namespace's ledgers."""
DEFAULT_SETTINGS = Directory(".config", Scope.NAMESPACE, Format.JSON, Access.READ, depth=None)
MAINTENANCE_LOCK = Directory(".config/leader", Scope.NAMESPACE, Format.LOCK, Access.READ, depth=1)
ARCHIVES = Directory(".archives", Scope.NAMESPACE, Format.JSON, Access.READ)
"""Where offloaded files may be. Servers open them with their own permissions, so a writer must not extend this."""
RETIRED_NAMES = Directory(".retired", Scope.NAMESPACE, Format.BINARY, Access.WRITE, depth=1)
INTENTS = Directory(".intents", Scope.NAMESPACE, Format.JSON, Access.WRITE, depth=1, backup=Backup.OMITTED)
RECEIPTS = Directory(".receipts", Scope.NAMESPACE, Format.TEXT, Access.WRITE, depth=2)
SINKS = Directory(".sinks", Scope.NAMESPACE, Format.JSON, Access.WRITE, depth=None)
SUBNAMESPACES = Directory(".subnamespaces", Scope.NAMESPACE, Format.EMPTY, Access.READ, depth=None)
"""The parts of a namespace that DistributedLog has federated. Each has this layout."""

# --- below the namespace: Kafka's records, which `topics` and `broker` write (spec broker §2) ---

KAFKA = Directory(".kafka", Scope.NAMESPACE, Format.EMPTY, Access.CREATE, depth=None)
KAFKA_PARTS = Directory(".kafka/parts", Scope.NAMESPACE, Format.EMPTY, Access.CREATE, depth=None)
"""A writer may delete neither of these two, because a backup finds the ACLs through them."""
TRANSACTIONS = Directory(
    ".kafka/transactions", Scope.NAMESPACE, Format.JSON, Access.WRITE, depth=None, backup=Backup.REBUILT
)


def _kafka_list(name: str, access: Access, *, is_secret: bool = False) -> tuple[Directory, Directory]:
    """Return the two rows of a list, such as the topics: its *parts* hold the data, and its *head* names the parts."""
    head = Directory(f"{KAFKA.name}/{name}", Scope.NAMESPACE, Format.JSON, access, depth=None, is_secret=is_secret)
    parts_name = f"{KAFKA_PARTS.name}/{name}"
    parts = Directory(parts_name, Scope.NAMESPACE, Format.BINARY, access, depth=None, is_secret=is_secret)
    return head, parts


LAYOUT = (
    MAX_TXID,
    VERSION,
    WRITE_LOCK,
    READ_LOCK,
    SEGMENTS,
    ALLOCATION,
    SUBSCRIBERS,
    REUSED,
    TOPIC,
    PRODUCERS,
    ABORTED,
    COMPACTION,
    STREAM_SETTINGS,
    TRUNCATION_MARKS,
    OFFLOAD_INDEXES,
    CLUSTER,
    DEFAULT_SETTINGS,
    MAINTENANCE_LOCK,
    ARCHIVES,
    RETIRED_NAMES,
    INTENTS,
    RECEIPTS,
    SINKS,
    SUBNAMESPACES,
    KAFKA,
    KAFKA_PARTS,
    TRANSACTIONS,
    *_kafka_list("topics", Access.WRITE),
    *_kafka_list("growths", Access.WRITE),
    *_kafka_list("replication-factors", Access.WRITE),
    *_kafka_list("node-ids", Access.READ),
    *_kafka_list("quotas", Access.READ),
    *_kafka_list("acls", Access.NONE),
    *_kafka_list("credentials", Access.NONE, is_secret=True),
    Directory(".kafka/brokers", Scope.NAMESPACE, Format.JSON, Access.READ, depth=None),
    Directory(".kafka/epoch", Scope.NAMESPACE, Format.JSON, Access.READ),
    Directory(".kafka/producer-ids", Scope.NAMESPACE, Format.JSON, Access.READ),
    Directory(".kafka/reports", Scope.NAMESPACE, Format.JSON, Access.READ, depth=None),
    Directory(".kafka/stops", Scope.NAMESPACE, Format.JSON, Access.READ),
)

STREAM_DIRECTORIES = tuple(row for row in LAYOUT if row.scope is Scope.STREAM)
"""All children that a stream's root can have."""

NAMESPACE_DIRECTORIES = tuple(row for row in LAYOUT if row.scope is not Scope.STREAM)

PER_STREAM_DIRECTORIES = tuple(row for row in LAYOUT if row.is_per_stream)
"""The directories of the *external records*, which belong to one stream but are outside its root."""
