"""Stores the policy of a stream or a namespace, after the checks that keep a change from losing or altering records.

The new policy is derived from the stored one inside the transaction that writes it, so concurrent changes of different
fields are all kept (spec streams §15.4).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import aclosing

from ..errors import ConfigurationError, UnsafeOperationError
from .archive import ArchiveError
from .catalog.lock_members import BROKER_ROLE
from .context import NamespaceContext
from .dlsn import DLSN, position_text
from .errors import CorruptEntryError, TruncatedError
from .formats.keyed import Codec, is_encoded
from .guards import Guards
from .policy_changes import Changes, changed_policy, changes_retention, checked_changes
from .policy_warnings import empty_group, policy_warnings
from .reading.reader import EARLIEST, StreamReader
from .retention.policies import CODEC, FIELD_GROUPS, StreamPolicy, decode_policy, encode_policy
from .settings import Settings, with_own_retention
from .stream import Stream, changing_settings

log = logging.getLogger(__name__)

Derive = Callable[[Settings], Awaitable[StreamPolicy]]
"""Returns the policy to store, given the stored settings."""

_CONVERT_ANYWAY = "pass encoded=True (--encoded)"


class PolicyUpdate:
    """One change of the policy of `stream`, or with None of the namespace's.

    - `ignore_topic`: store the policy even if it breaks a topic.
    - `encoded`: a change to the codec kv1 trusts that the stored payloads which look encoded are meant so.
    """

    def __init__(
        self, context: NamespaceContext, guards: Guards, stream: Stream | None, *, ignore_topic: bool, encoded: bool
    ) -> None:
        self._context = context
        self._guards = guards
        self._stream = stream
        self._ignore_topic = ignore_topic
        self._encoded = encoded
        self._settings = context.defaults if stream is None else stream.settings
        self._name = context.path if stream is None else stream.name

    async def set(self, policy: StreamPolicy, *, replace: bool) -> None:
        """Store a whole policy. Unless `replace` is set, it must not lack a stored field."""

        async def derive(own: Settings) -> StreamPolicy:
            checked = await self._checked(policy)
            if not replace:
                self._refuse_dropped_fields(own, checked)
            return checked

        await self._store(derive, sets_retention=True)

    async def update(self, changes: Changes) -> None:
        """Change single fields (`policy_changes`)."""
        changes = checked_changes(changes)
        sets_retention = changes_retention(changes)
        if problem := await empty_group(self._context, [*changes.get("primary", ()), *changes.get("secondary", ())]):
            raise ConfigurationError(problem)

        async def derive(stored: Settings) -> StreamPolicy:
            own = decode_policy(stored, self._name)
            if self._stream is None:
                return changed_policy(own, StreamPolicy(), changes)
            if sets_retention:
                own = await self._guards.with_topic_limits(self._name, own)
            policy = changed_policy(own, await self._context.defaults.own_policy(), changes)
            return await self._checked(policy)

        await self._store(derive, sets_retention=sets_retention)

    async def _checked(self, policy: StreamPolicy) -> StreamPolicy:
        if self._stream is None or self._ignore_topic:
            return policy
        return await self._guards.checked_policy(self._name, policy)

    def _refuse_dropped_fields(self, own: Settings, policy: StreamPolicy) -> None:
        new = encode_policy(with_own_retention(policy), own)
        omitted = [name for name in FIELD_GROUPS if getattr(policy, name) is None]
        if dropped := [name for name in omitted if _loses_value(own, new, name)]:
            raise UnsafeOperationError(
                f"set_policy would remove these stored fields from the policy of {self._name}: {', '.join(dropped)}. "
                "To keep them, call update_policy with the fields to change; to remove them, pass replace=True"
            )

    async def _store(self, derive: Derive, *, sets_retention: bool) -> None:
        planned = await derive(await self._settings.own())  # first, so that a refused change leaves no receipt
        if not self._encoded:
            for stream in await self._converted_by(planned):
                await _check_conversion(stream)
        async with changing_settings(self._context, self._stream):
            await self._settings.change_policy(derive, sets_retention=sets_retention)
        for warning in await policy_warnings(self._context, planned):
            log.warning("%s: %s", self._name, warning)

    async def _converted_by(self, policy: StreamPolicy) -> list[Stream]:
        """Return the streams whose codec this policy changes to kv1."""
        context = self._context
        default = (await context.defaults.own()).get(CODEC)
        if self._stream is not None:
            converts = (policy.codec or default) == Codec.KV1 and not await self._stream.settings.keyed()
            return [self._stream] if converts else []
        if policy.codec is not Codec.KV1 or default == Codec.KV1:
            return []
        streams = [await Stream.load(context, name) async for name in context.logs.names(recursive=True)]
        return [each for each in streams if CODEC not in await each.settings.own()]


def _loses_value(old: Settings, new: Settings, field: str) -> bool:
    return any(old.get(key) not in (None, new.get(key)) for key in FIELD_GROUPS[field])


async def _check_conversion(stream: Stream) -> None:
    """Raise `UnsafeOperationError` if the codec kv1 could turn a value of the stream into another record."""
    owner = await stream.owner()
    if owner is not None and not owner.endswith(BROKER_ROLE):
        problem = f"{owner} would go on appending plain values. Close that writer first, or {_CONVERT_ANYWAY}"
    elif (position := await _first_encoded(stream)) is not None:
        problem = (
            f"its value at {position_text(position)} would be read as an encoded key and value. Copy the records to a "
            f"new keyed stream; or if they were written with that codec, {_CONVERT_ANYWAY}"
        )
    else:
        return
    if not await stream.settings.keyed():  # another client may have converted it, and opened a writer
        raise UnsafeOperationError(f"stream {stream.name} cannot get the codec kv1: {problem}")


async def _first_encoded(stream: Stream) -> DLSN | None:
    """Return the position of the first payload that the codec kv1 would not take for a plain value."""
    reader = StreamReader(
        stream.segments,
        EARLIEST,
        tail=False,
        skip_truncated=True,
        catalog=stream.history,
        abandoned=stream.abandoned(),
    )
    try:
        async with aclosing(reader.batches()) as batches:
            async for batch in batches:
                if any(map(is_encoded, batch.payloads())):
                    return next(record.position for record in batch.records() if is_encoded(record.payload))
    except (TruncatedError, ArchiveError, CorruptEntryError) as error:
        raise UnsafeOperationError(
            f"cannot check the values of stream {stream.name} for the codec kv1 ({error}). To omit the check, "
            f"{_CONVERT_ANYWAY}"
        ) from error
    return None
