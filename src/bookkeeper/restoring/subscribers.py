"""Repeats the additions, rewinds and deletions of subscribers from their receipts (spec streams §11).

Advancing leaves no receipt, so a subscriber returns at an earlier position, and retention keeps all that it has not
read. An intent, whose change may have failed, only ever keeps more. The receipt of a truncation tells how far the
subscribers had read, so that none returns at a record that was truncated after it had read it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from ..errors import IncorrectParameterError, NotOwnerError, StreamError
from ..runtime.concurrency import AT_ONCE, gather_bounded
from ..streams.catalog.paths import LogPaths
from ..streams.catalog.subscribers import StoredSubscribers
from ..streams.context import NamespaceContext
from ..streams.dlsn import DLSN
from ..streams.formats.label import Action, Label
from ..streams.reading.starts import EARLIEST
from .baseline import Baseline
from .lineages import Lineage
from .report import Notes


class _State(NamedTuple):
    exists: bool
    position: DLSN | None = None
    """None for a subscriber that has yet to store one."""


class _Change(NamedTuple):
    state: _State
    is_news: bool
    """Whether it is newer than the backup's record of the subscriber."""
    is_progress: bool
    """Whether it only says that the subscriber had read this far."""

    def applied_to(self, old: _State) -> _State:
        position = self.state.position
        if self.is_progress:
            is_behind = old.position is not None and position is not None and EARLIEST < old.position < position
            return self.state if is_behind else old
        if not self.state.exists:
            return self.state if self.is_news else old
        if old.position is None:
            return self.state
        is_rewind = self.is_news and position is not None and position < old.position
        return self.state if is_rewind else old


class RestoredSubscribers:
    """The subscribers of one namespace. `starts` has the position to which each stream was truncated again."""

    def __init__(
        self, context: NamespaceContext, lineages: Sequence[Lineage], starts: Mapping[Lineage, DLSN], baseline: Baseline
    ) -> None:
        self._context = context
        self._lineages = [each for each in lineages if each.namespace == context.path]
        self._described = {one.label.ledger_id: each for each in self._lineages for one in each.sightings}
        self._starts = starts
        self._baseline = baseline

    async def restore(self, labels: Sequence[Label], notes: Notes) -> None:
        """Apply the receipts among `labels`, which are oldest first. Call this once the streams are restored."""
        changes: dict[tuple[str, str], list[_Change]] = defaultdict(list)
        for label in labels:
            try:
                for subject, change in self._changes_in(label):
                    changes[subject].append(change)
            except (ValueError, StreamError, IncorrectParameterError) as error:
                notes.doubts.add(f"cannot read the subscribers in receipt {label.ledger_id}: {error}")

        async def restore_one(subject: tuple[str, str]) -> None:
            stream, subscriber = subject
            if action := await self._restore(stream, subscriber, changes[subject]):
                notes.repeated.add(f"{action} subscriber {subscriber} in {self._context.path}")

        await gather_bounded(restore_one, [*changes], AT_ONCE)

    def _changes_in(self, label: Label) -> list[tuple[tuple[str, str], _Change]]:
        """Return a receipt's changes, each with the present name of its stream and the name of its subscriber."""
        decision = label.decision
        if decision is None or decision.action not in (Action.SETTINGS, Action.TRUNCATION):
            return []
        found = []
        for key, exists in decision.rows:
            name, subscriber, text = map(str, key)
            lineage = self._described.get(label.ledger_id) if label.streams else self._created_after(label, name)
            is_gone = lineage.ends if lineage else bool(label.streams)
            if is_gone or not (exists or decision.committed):
                continue
            position = DLSN.parse(text) if text else None
            is_progress = decision.action is Action.TRUNCATION
            if is_progress and lineage and position is not None:
                position = min(position, self._starts.get(lineage, EARLIEST))
            saved_path = lineage.saved_path if lineage else None
            saved_name = saved_path.removeprefix(f"{label.namespace}/") if saved_path else name
            record = LogPaths(label.namespace, saved_name).subscriber(subscriber)
            is_news = self._baseline.lacks(label.ledger_id, record, decision.stamp + 1)
            subject = lineage.home if lineage else name, subscriber
            found.append((subject, _Change(_State(exists, position), is_news, is_progress)))
        return found

    def _created_after(self, label: Label, name: str) -> Lineage | None:
        """Return the first stream that got this name after a subscriber was registered for it."""
        path = f"{label.namespace}/{name}"
        later = {
            one.label.ledger_id: each
            for each in self._lineages
            for one in each.sightings
            if one.path == path and one.label.ledger_id > label.ledger_id
        }
        return later[min(later)] if later else None

    async def _restore(self, stream: str, subscriber: str, changes: Sequence[_Change]) -> str | None:
        """Apply a subscriber's changes. Return what was done for the report, if anything."""
        paths = self._context.logs.paths(stream)
        subscribers = StoredSubscribers(self._context.tree, paths)
        exists = await self._context.tree.get(paths.subscriber(subscriber), fresh=True) is not None
        old = _State(exists, await subscribers.position(subscriber))
        new = old
        for change in changes:
            new = change.applied_to(new)
        if new == old:
            return None
        if not new.exists:
            with suppress(NotOwnerError):  # a reader has added it again
                await subscribers.delete(subscriber)
                return "deleted"
            return None
        if new.position is None:
            await subscribers.add(subscriber)
        else:
            await subscribers.store(subscriber, new.position)
        return "moved" if old.exists else "added"
