"""Decides which etcd requests a profile with the role `write` may send (spec cluster §11). No I/O.

Everything is refused unless it is listed here. The rules see decoded requests, which have only declared fields.
"""

from __future__ import annotations

import hashlib
import re
from typing import Any

from ...metadata.stores.etcd.keys import prefixed
from ...metadata.stores.etcd.messages import EQUAL, MOD_REVISION, VALUE
from ...streams.formats.binding import HEAD

PRIVATE = re.compile(rb"/\.kafka/(parts/)?(credentials|acls)(/|$)|/\.profiles(/|$)|/\.restore/[^/]*/profiles(/|$)")
"""Matches the keys whose values a writer may not read, in any namespace."""

_RECORDS = rb"(ledgers|underreplication/ledgers|fences|removals)/.+"
_PLAIN = rb"tree/\d\d(/[^./][^/]*)*"
"""A path without reserved names: a namespace, a stream, or a directory of either."""

_OF_STREAMS = rb"config/streams|retention|offload|retired|intents|receipts|sinks"
_OF_TOPICS = rb"kafka/transactions|kafka/(parts/)?(topics|growths|replication-factors)"
_REPORTS = rb"tree/03/\.restore/[^/]+/(slow-[^/]+|backup-request)"

_CHANGEABLE = re.compile(
    rb"%s|%s|%s(/|/<default>/.*|/\.(%s|%s)(/.*)?)?" % (_RECORDS, _REPORTS, _PLAIN, _OF_STREAMS, _OF_TOPICS), re.DOTALL
)
_KEPT = re.compile(rb"idgen/\d{1,3}|%s/\.(config/|kafka/?|kafka/parts/?)|tree/03/\.restore/[^/]+/" % _PLAIN)
"""The keys that it may write but not delete: counters, and the directories through which backups find the ACLs."""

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
