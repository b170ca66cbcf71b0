"""Kafka's client quotas: how they are stored, and which one applies to a client (spec broker §8.2)."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ..errors import InvalidArgumentError, StreamMetadataError
from ..metadata.transactions import TreeTransaction, transact
from ..record_format import RecordFormat, Style
from ..streams.formats.label import Action, Decision
from ..streams.operations import Streams
from .errors import TopicError, TopicLimitError
from .lists import Keyed, SharedList

PRODUCER_BYTE_RATE = "producer_byte_rate"
CONSUMER_BYTE_RATE = "consumer_byte_rate"
REQUEST_PERCENTAGE = "request_percentage"
KINDS = (PRODUCER_BYTE_RATE, CONSUMER_BYTE_RATE, REQUEST_PERCENTAGE)

DEFAULT = "*"
"""The name that stands for each user or client id without a quota of its own."""

MAX_NAME = 1000
MAX_BYTES = 500_000


class InvalidQuotaError(TopicError, InvalidArgumentError):
    """A quota's user, client id, kind or limit is invalid."""


class QuotaKey(NamedTuple):
    """Identifies a stored quota. It has a user, a client id or both."""

    user: str | None
    client_id: str | None
    kind: str


Limits = Mapping[QuotaKey, float]

Changes = Mapping[QuotaKey, float | None]
"""New limits. None removes a quota."""


class Quota(NamedTuple):
    """The quota that applies to a client."""

    limit: float
    key: tuple[str | None, str | None]
    """The user and the client id of the clients that share the limit. None means any."""


class Quotas:
    """Finds the quota that applies to a client. Immutable."""

    def __init__(self, limits: Limits) -> None:
        self.limits = limits

    def __bool__(self) -> bool:
        return bool(self.limits)

    def find(self, kind: str, user: str, client_id: str) -> Quota | None:
        """Return the most specific quota of a kind that applies to a client, or None if it is unlimited.

        As in Kafka, the user decides first, and then the client id. For each, a quota with the exact name precedes the
        default, which precedes a quota that does not name one (None).
        """
        for stored_user in (user, DEFAULT, None):
            for stored_client_id in (client_id, DEFAULT, None):
                limit = self.limits.get(QuotaKey(stored_user, stored_client_id, kind))
                if limit is not None:
                    # A default gives each user or client id a limit of its own, so the key has the actual names.
                    shared_user = None if stored_user is None else user
                    shared_client_id = None if stored_client_id is None else client_id
                    return Quota(limit, (shared_user, shared_client_id))
        return None


def check_quota(key: QuotaKey, limit: float | None) -> None:
    """Raise `InvalidQuotaError` if a quota's key or limit is invalid. If `limit` is None, check only the key."""
    if key.user is None and key.client_id is None:
        raise InvalidQuotaError(f"a quota needs a user, a client id or both; {DEFAULT} names the default for either")
    for name in (key.user, key.client_id):
        if name is not None and not _is_valid_name(name):
            raise InvalidQuotaError(f"a user or client id must be text of 1 to {MAX_NAME} characters")
    if key.kind not in KINDS:
        raise InvalidQuotaError(f"there is no quota {key.kind!r:.100}: use {', '.join(KINDS)}")
    if limit is None:
        return
    is_number = isinstance(limit, int | float) and not isinstance(limit, bool)
    if not is_number or not 0 < limit <= sys.float_info.max:
        raise InvalidQuotaError(f"{key.kind} must be a number above 0; to lift the limit, delete the quota")
    is_byte_rate = key.kind != REQUEST_PERCENTAGE
    is_valid_byte_count = limit == int(limit) and limit <= 2**63
    if is_byte_rate and not is_valid_byte_count:
        raise InvalidQuotaError(f"{key.kind} must be a whole number of bytes per second, of at most 2^63")


def _is_valid_name(name: object) -> bool:
    if not isinstance(name, str) or not 0 < len(name) <= MAX_NAME:
        return False
    return name == name.encode(errors="replace").decode()  # a command line can contain bytes that are not UTF-8


class _Stored(NamedTuple):
    rows: list[tuple[str | None, str | None, str, float]]
    """The fields of `QuotaKey`, and the limit."""


_FORMAT = RecordFormat(
    _Stored,
    "quotas",
    Style.COMPACT,
    StreamMetadataError,
    closed=True,
    remedy="upgrade if a newer release wrote them, or delete that record and set them again",
)


class QuotaList(SharedList[Limits]):
    """The quotas of a namespace. Calls raise `StreamMetadataError` and `MetadataError`."""

    def __init__(self, namespace: Streams) -> None:
        super().__init__(namespace, "quotas", {})

    async def change(self, changes: Changes) -> None:
        """Apply changes atomically. The caller has validated them with `check_quota`.

        Raises `TopicLimitError` and `StreamConflictError`.
        """

        async def apply(tx: TreeTransaction) -> None:
            stored = await self.read_in(tx)
            merged = {**stored.value, **changes}
            remaining = {key: float(limit) for key, limit in merged.items() if limit is not None}
            await self.write_in(tx, stored, remaining)

        # A restore of the metadata repeats earlier changes from their receipts, which could undo this one. The restore
        # gate waits until that is over.
        await self._namespace.context.gate.enter()
        await transact(self._tree, apply)
        await self._store_receipt_for(changes)

    async def _store_receipt_for(self, changes: Changes) -> None:
        """Store a receipt for applied changes: a small ledger from which a restore of older metadata repeats them.

        The receipt includes the *write id* of the quotas' record in the metadata store. That grows with each change, so
        a restore orders the receipts by it.
        """
        # Another client may have changed the quotas since, and the receipt's limits must match its write id. So both
        # come from one new read, and `changes` only says which keys to include.
        record, stored = await self.load()
        if record is not None:  # None if no quota was ever stored, which leaves nothing to repeat
            rows = [(*key, stored.value.get(key)) for key in changes]  # the limit is None for a removed quota
            receipt = Decision(Action.SETTINGS, quotas=rows, stamp=record.write_id)
            await self._namespace.context.decisions.store(receipt)

    def _parse(self, data: bytes) -> Limits:
        """Decode the stored record. Raises `StreamMetadataError` if it is damaged or has an invalid quota."""
        limits = {}
        with _FORMAT.decoding(data, self.path) as stored:
            for user, client_id, kind, limit in stored.rows:
                key = QuotaKey(user, client_id, kind)
                check_quota(key, limit)  # `decoding` turns its `InvalidQuotaError` into a `StreamMetadataError`
                limits[key] = limit
        return limits

    def _encode_bucket(self, rows: Keyed) -> Sequence[bytes]:
        return [self._encode(rows)]

    def _encode(self, value: Limits) -> bytes:
        return _FORMAT.encode(_Stored([(*key, value[key]) for key in sorted(value, key=sort_order)]))

    def _rows(self, value: Limits) -> Keyed:
        return value

    def _value(self, rows: Keyed) -> Limits:
        return rows

    def _check_size(self, value: Limits) -> None:
        if len(self._encode(value)) > MAX_BYTES:
            raise TopicLimitError(f"the quotas would exceed {MAX_BYTES:,} bytes: delete some, and use defaults instead")


def sort_order(key: QuotaKey) -> tuple[str, str, str]:
    return key.user or "", key.client_id or "", key.kind
