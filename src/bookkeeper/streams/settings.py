"""The stored policy and schema of a stream, and the namespace's default policy (spec streams §15.4).

Nothing is cached. Settings can be read for a stream that does not exist, which then has the namespace's defaults.
"""

from __future__ import annotations

import shlex
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from ..errors import IncorrectParameterError, StreamConflictError, Unsupported
from ..metadata.transactions import TreeTransaction, transact
from ..metadata.tree import RecordTree
from .catalog.settings import NamespaceSettings, Stamped, read_settings, settings_path, store_settings
from .catalog.streams import LogRecords, Logs
from .catalog.truncation_mark import load_mark
from .errors import SchemaError
from .formats.keyed import Codec
from .formats.label import StreamLabel
from .policies.compaction import CompactionPolicy, MergingPolicy
from .retention.choice import RetentionPolicy
from .retention.merge_choice import MergeRule
from .retention.offloaded import OffloadIndex
from .retention.policies import (
    CODEC,
    COMPACTION,
    INHERITING,
    MERGING_ENABLED,
    StreamPolicy,
    decode_policy,
    encode_policy,
)
from .rows.schema import SCHEMA, StreamSchema
from .rows.types import DataType

Settings = Mapping[str, Any]
SchemaChange = Callable[[StreamSchema, DataType], StreamSchema]


class SettingsRecord:
    """Reads and updates the stored settings of a stream, or the namespace's defaults if `stream` is None."""

    def __init__(self, tree: RecordTree, namespace: str, stream: str | None = None) -> None:
        self._records = NamespaceSettings(tree, namespace)
        self._tree = tree
        self._namespace = namespace
        self._stream = stream
        self._name = stream or namespace

    async def own(self) -> dict[str, Any]:
        """Return the stored settings as a JSON object, without inherited values. It is empty if nothing is stored."""
        found = await self._records.get(self._stream)
        return {} if found is None else found.value

    def watch(self) -> AsyncGenerator[dict[str, Any], None]:
        """Yield the stored settings as a JSON object, now and after each change."""
        return self._records.watch(self._stream)

    async def own_policy(self) -> StreamPolicy:
        """Return the stored policy, without inherited values."""
        return decode_policy(await self.own(), self._name)

    async def _guard(self) -> str | None:
        """Return the path of a record without which these settings must not be written."""
        return None

    async def _change(self, change: Callable[[Settings], Awaitable[Settings]]) -> None:
        guard = await self._guard()

        async def store(tx: TreeTransaction) -> None:
            await tx.prefetch(filter(None, [guard, settings_path(self._namespace, self._stream)]))
            if guard is not None and await tx.get(guard) is None:
                raise StreamConflictError(f"stream {self._name} was deleted or renamed concurrently")
            own = await read_settings(tx, self._namespace, self._stream)
            changed = await change(own)
            if changed != own:
                store_settings(tx, self._namespace, self._stream, changed)

        await transact(self._tree, store)

    async def update(self, change: Callable[[Settings], Settings]) -> None:
        """Change the stored settings atomically. Raises `StreamNotFoundError`, `StreamConflictError`."""

        async def changed(own: Settings) -> Settings:
            return change(own)

        await self._change(changed)

    async def change_policy(
        self, derive: Callable[[Settings], Awaitable[StreamPolicy]], *, sets_retention: bool
    ) -> None:
        """Replace the stored policy atomically by the one that `derive` returns for the stored settings. With
        `sets_retention`, a topic's partition stops inheriting retention limits.

        Raises `StreamNotFoundError`, `StreamConflictError`, and `StreamMetadataError` for an invalid policy.
        """

        async def changed(own: Settings) -> Settings:
            policy = with_own_retention(await derive(own))
            encoded = encode_policy(policy, own)
            if sets_retention:
                encoded.pop(INHERITING, None)
            decode_policy(encoded, self._name)  # an invalid stored policy would keep every writer out
            if policy.compaction is not None and any(encoded.get(key) != own.get(key) for key in (CODEC, COMPACTION)):
                await self._check_compaction(policy)
            return encoded

        await self._change(changed)

    async def merging_enabled(self) -> bool:
        """Return whether the namespace's streams may merge segments."""
        defaults = await self._records.get()
        return defaults is not None and defaults.value.get(MERGING_ENABLED) is True

    async def enable_merging(self) -> None:
        """Allow the namespace's streams to merge segments. Raises `StreamConflictError`."""
        await SettingsRecord(self._tree, self._namespace).update(lambda own: {**own, MERGING_ENABLED: True})

    async def _check_compaction(self, _policy: StreamPolicy, /) -> None:
        raise IncorrectParameterError("compaction cannot be a namespace's default: enable it for each stream")


class StreamSettings(SettingsRecord):
    """The policy and schema that are stored under a stream's name."""

    def __init__(self, tree: RecordTree, logs: Logs, name: str, check_writable: Callable[[], None]) -> None:
        self._check_writable = check_writable
        self._logs = logs
        self._paths = logs.paths(name)
        super().__init__(tree, self._paths.namespace, self._paths.name)

    async def _guard(self) -> str:
        """The truncation mark goes when the stream is deleted or renamed."""
        return (await load_mark(self._tree, self._paths)).path

    async def effective(self) -> Settings:
        """Return the stream's own settings over the namespace's."""
        return await self._records.effective(self._name)

    async def policy(self) -> StreamPolicy:
        """Return the effective policy: the stream's own over the namespace's."""
        return decode_policy(await self.effective(), self._name)

    async def describe(self, records: LogRecords) -> StreamLabel:
        """Return the stream's identity with its own and the namespace's settings, which are read together."""
        return label_of(records, await self._records.stamped(None, self._name))

    async def keyed(self) -> bool:
        """Return whether the stream's records have keys and headers, even if the rest of its policy is invalid."""
        settings = await self.own()
        if CODEC not in settings and (defaults := await self._records.get()) is not None:
            settings = defaults.value
        return bool(settings.get(CODEC) == Codec.KV1)

    async def _check_compaction(self, policy: StreamPolicy) -> None:
        defaults = await SettingsRecord(self._tree, self._paths.namespace).own()
        if (policy.codec or defaults.get(CODEC)) != Codec.KV1:
            raise IncorrectParameterError(f"stream {self._name} can be compacted only with the codec kv1 (--codec kv1)")
        await self.check_compactable()

    async def merge_rule(self, compaction: CompactionPolicy | None) -> MergeRule | None:
        """Return how the stream merges segments under this compaction policy, or None if it does not."""
        if (defaults := await self._records.get()) is None or defaults.value.get(MERGING_ENABLED) is not True:
            return None
        own = await self.own()
        policy = decode_policy(defaults.value | own, self._name)
        if policy.merging is None and compaction is None:
            return None
        inherited = decode_policy(defaults.value, self._namespace).retention if INHERITING in own else None
        return MergeRule.of(policy.merging or MergingPolicy(), compaction, policy.retention, inherited)

    async def is_offloaded(self) -> bool:
        """Return whether the stream has offloaded segments."""
        return bool(await OffloadIndex(self._tree, self._paths).load())

    async def check_compactable(self) -> None:
        """Raise `Unsupported` if the stream has offloaded segments, as compaction cannot rewrite their files."""
        if await self.is_offloaded():
            raise Unsupported(
                f"stream {self._name} cannot be compacted: it has offloaded segments; truncate them first"
            )

    async def require_keyed(self) -> None:
        """Enable record keys on an empty stream. Raises `IncorrectParameterError` if an unkeyed stream has segments."""
        if await self.keyed():
            return
        listing = await self._tree.children(self._paths.segments, fresh=True)
        if listing is None or not listing.names:
            with suppress(StreamConflictError):  # a standby may do the same
                await self.update(lambda own: {**own, CODEC: Codec.KV1.value})
        if not await self.keyed():
            command = f"bookkeeper stream policy {shlex.quote(self._name)} --codec kv1"
            raise IncorrectParameterError(f"stream {self._name} is not keyed; convert it with `{command}`")

    async def schema(self) -> StreamSchema | None:
        """Return the stream's row schema, or None if it has none."""
        return schema_in(await self.own())

    async def schema_for(self, row: DataType, *, convert: bool = False) -> StreamSchema:
        """Return the stream's schema extended to fit the columns in `row`, without storing it. Raises `SchemaError`."""
        return await self._changed_schema(row, partial(StreamSchema.evolve, convert=convert))

    async def evolve_schema(self, row: DataType, *, convert: bool = False) -> StreamSchema:
        """Extend the stream's schema to fit the columns in `row`; return the result. See `change_schema` for errors."""
        return await self.change_schema(row, partial(StreamSchema.evolve, convert=convert))

    async def change_schema(self, row: DataType, change: SchemaChange) -> StreamSchema:
        """Update the stream's schema to `change(schema, row)` by compare-and-set, and return the result. Idempotent.

        `row` is a struct type that lists columns. An empty stream without a schema gets exactly those columns. Raises
        `SchemaError`, `StreamNotFoundError`, `StreamConflictError`.
        """

        async def store(tx: TreeTransaction) -> StreamSchema:
            own = await read_settings(tx, self._namespace, self._name)
            schema = await self._changed_schema(row, change)
            if own.get(SCHEMA) != (stored := schema.to_json()):
                store_settings(tx, self._namespace, self._name, {**own, SCHEMA: stored})
            return schema

        self._check_writable()
        await self._logs.load(self._name)
        return await transact(self._tree, store)

    async def _changed_schema(self, row: DataType, change: SchemaChange) -> StreamSchema:
        used = await self._logs.max_segment(self._name)  # first: a typed stream gets its schema before its segments
        schema = await self.schema()
        if schema is None and used:
            raise SchemaError(
                f"stream {self._name} has untyped records; write typed rows to a new stream, or serialize them into a "
                "single payload column"
            )
        try:
            return StreamSchema.of(row) if schema is None else change(schema, row)
        except SchemaError as error:
            raise SchemaError(f"stream {self._name}: {error}") from None


def with_own_retention(policy: StreamPolicy) -> StreamPolicy:
    """Return a policy as it is stored. A compacted stream gets a retention of its own, because the namespace's limits
    would delete the last values."""
    if policy.compaction is not None and policy.retention is None:
        return replace(policy, retention=RetentionPolicy())
    return policy


def require_columns(schema: StreamSchema, row: DataType) -> StreamSchema:
    """Return `schema` if it has every column of `row` with the same or a wider type. Otherwise raise `SchemaError`."""
    wanted = schema.with_columns(row).columns
    if different := [f"{name} {kind}" for name, kind in wanted.items() if schema.columns.get(name) != kind]:
        raise SchemaError(
            f"it exists without the columns {', '.join(different)}; add or widen them with `add_columns` or "
            "`bookkeeper stream add-columns`"
        )
    return schema


def label_of(records: LogRecords, settings: Stamped) -> StreamLabel:
    """Describe a stream without its segments, given the namespace's settings and its own."""
    (defaults, shared), (own, stamp) = settings
    name, mark = records.paths.name, records.topic_mark
    return StreamLabel(name, records.incarnation, own, defaults, mark, stamp=stamp, defaults_stamp=shared)


def policy_of(stream: StreamLabel) -> StreamPolicy:
    """Return the effective policy of a described stream."""
    return decode_policy(stream.defaults | stream.settings, stream.name)


def schema_in(settings: Mapping[str, Any]) -> StreamSchema | None:
    return StreamSchema.from_json(settings[SCHEMA]) if SCHEMA in settings else None
