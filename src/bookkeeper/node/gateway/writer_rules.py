"""Decides which etcd requests a profile with the role `write` may send (spec cluster §11). No I/O.

Everything is refused unless it is listed here, or allowed by the layout of namespaces (`streams.catalog.layout`).
The rules see decoded requests, which have only declared fields.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from typing import Any

from ...metadata.stores.etcd.keys import prefixed
from ...metadata.stores.etcd.messages import EQUAL, MOD_REVISION, VALUE
from ...streams.catalog import layout
from ...streams.catalog.layout import Access
from ...streams.formats.binding import HEAD


def _any_of(directories: Iterable[str]) -> bytes:
    """Return a pattern that matches each of these paths below a namespace."""
    return b"(%s)" % b"|".join(re.escape(name.encode()) for name in sorted(directories))


def _ancestors(name: str) -> list[str]:
    """Return the directories between a namespace and one of its records, such as `.config` for `.config/streams`."""
    components = name.split("/")
    return ["/".join(components[:count]) for count in range(1, len(components))]


_WRITABLE = [row.name for row in layout.NAMESPACE_DIRECTORIES if row.access is Access.WRITE]
_CREATABLE = [row.name for row in layout.NAMESPACE_DIRECTORIES if row.access is Access.CREATE]
_ABOVE_WRITABLE = {ancestor for name in _WRITABLE for ancestor in _ancestors(name)}
_UNREADABLE = [row.name for row in layout.NAMESPACE_DIRECTORIES if row.access is Access.NONE]
_SECRET = [row.name for row in layout.NAMESPACE_DIRECTORIES if row.is_secret]
assert all(row.access is Access.WRITE for row in layout.STREAM_DIRECTORIES), "one rule covers all of a stream's root"

SECRET = re.compile(rb"/%s(/|$)" % _any_of(_SECRET))
"""Matches the keys whose values neither a reader nor a writer may read, in any namespace."""

PRIVATE = re.compile(rb"/%s(/|$)|/\.profiles(/|$)|/\.restore/[^/]*/profiles(/|$)" % _any_of(_UNREADABLE))
"""Matches the keys whose values a writer may not read, in any namespace."""

# A record of the tree has the key `tree/<depth>/<path>`. The same key with a final slash counts its children's changes.
_PLAIN = rb"tree/\d\d(/[^./][^/]*)*"
"""A path without reserved names: a namespace, a stream, or a directory of either."""

_CHANGEABLE_KEYS = (
    rb"(ledgers|underreplication/ledgers|fences|removals)/.+",
    rb"tree/03/\.restore/[^/]+/(slow-[^/]+|backup-request)",
    rb"%s/?" % _PLAIN,
    rb"%s/%s/.*" % (_PLAIN, re.escape(layout.STREAM_ROOT.encode())),
    rb"%s/%s(/.*)?" % (_PLAIN, _any_of(_WRITABLE)),
)
_CHANGEABLE = re.compile(b"|".join(_CHANGEABLE_KEYS), re.DOTALL)
"""The keys that a writer may put and delete."""

_KEPT_KEYS = (
    rb"idgen/\d{1,3}",
    rb"tree/03/\.restore/[^/]+/",
    rb"%s/%s/" % (_PLAIN, _any_of(_ABOVE_WRITABLE)),
    rb"%s/%s" % (_PLAIN, _any_of(_CREATABLE)),
)
_KEPT = re.compile(b"|".join(_KEPT_KEYS))
"""The keys that a writer may put but not delete: counters, and the directories that it may only create."""

LEASE_BITS = 32
"""The random part of a lease's id. The rest derives from the profile's name, so every gateway knows the owner."""


class WriterRules:
    """The rules for one profile, in the cluster whose keys start with `scope`."""

    def __init__(self, scope: bytes, name: str) -> None:
        self._prefix = scope + b"/"
        self._end = prefixed(self._prefix)[1]
        self._owner = int.from_bytes(hashlib.sha256(name.encode()).digest()[:4]) >> 2 | 1 << 30

    def lease(self, random: int) -> int:
        """Return the id of a new lease."""
        return self._owner << LEASE_BITS | random % (1 << LEASE_BITS)

    def owns(self, lease: int) -> bool:
        return lease >> LEASE_BITS == self._owner

    def covers(self, span: Any) -> bool:
        """Return whether a key or a range is within the cluster's scope."""
        is_inside: bool = span.key.startswith(self._prefix)
        return is_inside and (not span.range_end or self._prefix < span.range_end <= self._end)

    def refused_key(self, transaction: Any, *, is_nested: bool = False) -> bytes | None:
        """Return a key that a transaction may not use, or None. It may also read, but then writes only counters."""
        for each in transaction.compare:
            is_identity = (each.key, each.range_end, each.result) == (self._prefix + b"instanceid", b"", EQUAL)
            if not (self.covers(each) and (each.target == MOD_REVISION or (each.target == VALUE and is_identity))):
                return bytes(each.key)
        for operation in (*transaction.success, *transaction.failure):
            match [(field.name, value) for field, value in operation.ListFields()]:
                case [("txn", nested)]:
                    if (key := self.refused_key(nested, is_nested=True)) is not None:
                        return key
                case [("range", read)] if not is_nested and self._is_counter(read):
                    pass
                case [("put", put)] if self._may_put(put):
                    pass
                case [("delete", delete)] if not delete.range_end and self._matches(_CHANGEABLE, delete.key):
                    pass
                case fields:
                    return next((bytes(value.key) for name, value in fields if name != "txn"), b"")
        return None

    def _is_counter(self, read: Any) -> bool:
        return (read.key, read.range_end) == prefixed(self._prefix + b"idgen/")

    def _may_put(self, put: Any) -> bool:
        """A binding would lead other clients to another store. A lease would delete a key when it ends."""
        if put.value.startswith(HEAD) and put.key.startswith(self._prefix + b"tree/"):
            return False
        if self._matches(_CHANGEABLE, put.key):
            return not put.lease or self.owns(put.lease)
        return not put.lease and self._matches(_KEPT, put.key)

    def _matches(self, listed: re.Pattern[bytes], key: bytes) -> bool:
        is_listed = key.startswith(self._prefix) and listed.fullmatch(key, len(self._prefix)) is not None
        return is_listed and not PRIVATE.search(key)
