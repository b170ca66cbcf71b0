"""Maps records to etcd keys (spec metadata §6.1, §12.5). No I/O."""

from __future__ import annotations

import zlib

from ....errors import CorruptMetadata
from ..records.cluster import HEALTH_CHECK_DISABLED, LAYOUT
from ..records.ledgers import ledger_key
from ..records.store import END, Table
from ..records.store_client import INSTANCE_ID
from ..records.tree import record_key

Span = tuple[bytes, bytes]
"""The keys from the first up to, but not including, the second."""

REMOVAL_MARKERS = 4096

_UUID_HEAD = "00000000-0000-0000-"
_PREFIXES = {
    Table.LEDGERS: f"ledgers/{_UUID_HEAD}",
    Table.COOKIES: "cookies/",
    Table.AVAILABLE: "bookies/writable/",
    Table.READ_ONLY: "bookies/readonly/",
    Table.MARKS: f"underreplication/ledgers/{_UUID_HEAD}",
    Table.LOCKS: f"underreplication/locks/{_UUID_HEAD}",
    Table.VOTES: "underreplication/auditorelection/",
    Table.CLUSTER: "",
    Table.TREE: "tree/",
}
_TREE = Table.TREE
"""Looking a member up in its enumeration takes longer than encoding a key."""
_BY_LEDGER = (Table.LEDGERS, Table.MARKS, Table.LOCKS)
_RENAMED = {INSTANCE_ID: "instanceid", LAYOUT: "layout"}
_MARKERS = ("cookies", "bookies", "bookies/writable", "bookies/readonly", "ledgers", "buckets", "underreplication")


def single(key: bytes) -> Span:
    return key, key + b"\0"


def prefixed(prefix: bytes) -> Span:
    return prefix, prefix[:-1] + bytes([prefix[-1] + 1])


class Keys:
    """Converts between one cluster's records and its etcd keys."""

    def __init__(self, scope: str) -> None:
        self.scope = scope.encode()
        self._prefixes = {table: self.below(prefix) for table, prefix in _PREFIXES.items()}
        self._tree_prefix = self._prefixes[Table.TREE]
        self.instance_id = self.encode(Table.CLUSTER, INSTANCE_ID)
        self.markers = (self.scope, *map(self.below, _MARKERS))
        """The empty keys that Java expects in an initialised cluster."""

    def below(self, name: str) -> bytes:
        return b"%s/%s" % (self.scope, name.encode())

    def encode(self, table: Table, key: str) -> bytes:
        if table is _TREE:
            return self._tree_prefix + key.encode()
        if table in _BY_LEDGER:
            return b"%s%04x-%012x" % (self._prefixes[table], *divmod(int(key), 1 << 48))
        return self._prefixes[table] + (_RENAMED.get(key, key) if table is Table.CLUSTER else key).encode()

    def decode(self, table: Table, stored: bytes) -> str:
        """Convert an etcd key to its record's key. Raises `CorruptMetadata` for a foreign key."""
        name = stored[len(self._prefixes[table]) :]
        try:
            key = ledger_key(int(name.replace(b"-", b""), 16)) if table in _BY_LEDGER else name.decode()
            if self.encode(table, key) == stored:
                return key
        except ValueError:
            pass
        raise CorruptMetadata(f"etcd key {stored!r} does not belong to BookKeeper; move it out of the cluster's scope")

    def span(self, table: Table, after: str = "", before: str = END) -> Span:
        assert table is not Table.CLUSTER, "these keys are not adjacent"
        start, end = prefixed(self._prefixes[table])
        return self.encode(table, after) + b"\0" if after else start, (
            end if before == END else self.encode(table, before)
        )

    def ledger_prefixes(self) -> list[bytes]:
        """Return the key prefixes of the tables whose keys end in a ledger id."""
        return [self._prefixes[table] for table in _BY_LEDGER]

    def all_of(self, table: Table) -> list[Span]:
        """Return the key ranges to delete for clearing a table. They never span the scope, which may contain
        another."""
        if table is not Table.CLUSTER:
            return [self.span(table)]
        values = [self.encode(table, key) for key in (INSTANCE_ID, LAYOUT, HEALTH_CHECK_DISABLED)]
        directories = map(self.below, ("buckets/", "idgen/", "removals/", "underreplication/"))
        return [*map(single, (*values, *self.markers)), *map(prefixed, directories)]

    def watched(self, table: Table, key: str | None) -> list[Span]:
        """Return the key ranges to watch for a subscription. A child counter stands for the children and their
        parent."""
        if key is None:
            return [self.span(table)]
        stored = self.encode(table, key)
        if self.is_counter(stored):
            return [prefixed(stored), single(self.encode(table, record_key(key[2:-1])))]
        return [single(stored)]

    def in_tree(self, stored: bytes) -> bool:
        return stored.startswith(self._tree_prefix)

    def is_counter(self, stored: bytes) -> bool:
        """Return whether an etcd key counts a tree record's children. No caller sees such a key's version."""
        return stored.endswith(b"/") and self.in_tree(stored)

    def removal_marker(self, stored: bytes) -> bytes:
        """Return the key that is rewritten whenever this tree key or a sibling is deleted, so that ranges detect
        that."""
        return self.below(f"removals/{zlib.crc32(stored.rpartition(b'/')[0]) % REMOVAL_MARKERS:03x}")
