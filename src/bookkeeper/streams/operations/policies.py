"""Reads and changes the policies and schemas of streams, and the allowed archives (spec streams §15.4, §18.3)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ...errors import (
    IncorrectParameterError,
)
from ..formats.keyed import Codec
from ..policy_updates import PolicyUpdate
from ..retention.policies import StreamPolicy
from ..rows.ddl import parse_columns
from ..rows.schema import StreamSchema
from ..stream import changing_settings
from .base import Columns, StreamsBase


class Policies(StreamsBase):
    """The operations on the settings of a namespace and its streams."""

    async def policy(self, name: str | None = None) -> StreamPolicy:
        """Return a stream's own stored policy, or without a name the namespace's. Raises `StreamMetadataError`."""
        settings = self.context.defaults if name is None else self.context.settings(name)
        return await settings.own_policy()

    async def set_policy(
        self,
        policy: StreamPolicy,
        name: str | None = None,
        *,
        replace: bool = False,
        ignore_topic: bool = False,
        encoded: bool = False,
    ) -> None:
        """Store the whole policy of a stream, or the namespace's default policy if `name` is None.

        The policy applies to writers opened later and to the next `purge`.

        Its codec says how payloads are stored: `raw` as they are, or `kv1` with a key, headers and a timestamp. If the
        policy names no codec, a partition or a stream with keyed records keeps `kv1`, so that readers can still decode
        its records.

        - `replace`: remove the stored fields that `policy` lacks. To keep them, use `update_policy`.
        - `ignore_topic`: store the policy as it is, even if that changes the codec or compaction of a partition.
        - `encoded`: change to the codec kv1 without first checking that no stored value looks like an encoded record.

        Raises `UnsafeOperationError` if a stored field would be removed without `replace`, or the new codec would alter
        a value; `StreamNotFoundError`; `StreamMetadataError` for an invalid policy; `StreamConflictError` on a
        concurrent change; `ConfigurationError` for a change that only a partition's topic may make.
        """
        first_argument: object = policy  # most other methods take the name first, so callers may swap the two
        if isinstance(first_argument, str):
            raise IncorrectParameterError("set_policy takes the policy first, and then the stream's name")
        update = await self._policy_update(name, ignore_topic=ignore_topic, encoded=encoded)
        await update.set(policy, replace=replace)

    async def update_policy(
        self, name: str | None = None, *, ignore_topic: bool = False, encoded: bool = False, **changes: Any
    ) -> None:
        """Change single fields of a stream's policy, or of the namespace's if `name` is None, and keep all others.

            await namespace.update_policy("audit", max_age=365 * 86400, ack_quorum=3)

        Each keyword in `changes` is one of these:

        - A field of `StreamPolicy`. The value None removes it.
        - A field of one of its parts, such as `max_bytes`, `roll_age`, `write_quorum` or `min_lag`. Those of
          `MergingPolicy` have the prefix `merge_`.
        - `compact` or `merge`, a boolean that switches that feature on or off.

        A `max_age` or `max_bytes` also sets the retention's `mode` to `AUTO`, which deletes the segments beyond that
        limit, unless you pass `mode` too or the mode is `EXPLICIT` already. `ignore_topic` and `encoded` are as for
        `set_policy`.

        Raises `IncorrectParameterError` for an unknown field, `ConfigurationError`, and the errors of `set_policy`.
        """
        update = await self._policy_update(name, ignore_topic=ignore_topic, encoded=encoded)
        await update.update(changes)

    async def _policy_update(self, name: str | None, *, ignore_topic: bool, encoded: bool) -> PolicyUpdate:
        self.context.check_writable()
        stream = None if name is None else await self._stream_with_advice(name)
        return PolicyUpdate(self.context, self._guards, stream, ignore_topic=ignore_topic, encoded=encoded)

    async def codec(self, name: str) -> Codec:
        """Return a stream's payload encoding. If the stream sets none or does not exist, return the namespace's
        default, which is `raw` unless configured. Raises `StreamMetadataError`."""
        policy = await self.context.settings(name).policy()
        return policy.codec or Codec.RAW

    async def schema(self, name: str) -> StreamSchema | None:
        """Return a stream's row schema, or None if it has none or does not exist. Raises `StreamMetadataError`."""
        return await self.context.settings(name).schema()

    async def add_columns(self, name: str, columns: Columns) -> StreamSchema:
        """Add nullable columns to a typed or empty stream, or widen them without loss, and return the schema.

        - `columns`: names and Spark SQL types, such as `"note string, price decimal(10,2)"` or `{"note": "string"}`.

        Earlier rows read as null in new columns. Open writers keep the schema that they opened with. Idempotent.
        Raises `StreamNotFoundError`; `SchemaError` for an invalid type, a conflict or a stream with untyped records.
        """
        row_type = parse_columns(columns)
        stream = await self._writable(name)
        async with changing_settings(self.context, stream):  # stores a receipt, from which a restore repeats the change
            # This stores `StreamSchema.with_columns(old_schema, row_type)`, or just `row_type` if there is no schema.
            return await stream.settings.change_schema(row_type, StreamSchema.with_columns)

    async def archives(self) -> Sequence[str]:
        """Return the addresses below which offloaded files may be written, read and deleted."""
        return await self.context.archives.in_effect()

    async def add_archive(self, address: str) -> None:
        """Allow offloaded files below a directory or URI. Servers then open them with their own permissions, so the
        role `write` may not call this. Idempotent. Raises `ConfigurationError` for an invalid address."""
        await self.context.allow_archive(address)

    async def remove_archive(self, address: str) -> None:
        """Undo `add_archive`. The files stay, but their records cannot be read meanwhile. Raises `NotFoundError`."""
        await self.context.disallow_archive(address)
