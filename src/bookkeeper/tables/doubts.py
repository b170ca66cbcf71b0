"""Stops the job before a commit that may be wrong, unless its user has accepted that case. No I/O.

A case is named `KIND` or `KIND:SUBJECT`. A table remembers the cases that were accepted for it.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from ..spark.errors import JobError, OptionError

if TYPE_CHECKING:  # a plan is checked before Arrow is known to be installed
    from .ordering import Place

ADDED = "added"
DROPPED = "dropped"
NULLS = "nulls"
UNCHANGED = "unchanged"
TRUNCATION = "truncation"
SEPARATE = "separate"
MIXED_KEYS = "mixed-keys"
RENAMED_KEY = "renamed-key"
DUPLICATES = "duplicates"
ABSENT = "absent"
SUCCESSOR = "successor"
LOST_COMMIT = "lost-commit"
LOST_NOTES = "lost-notes"
KINDS = (
    ADDED, DROPPED, NULLS, UNCHANGED, TRUNCATION, SEPARATE, MIXED_KEYS, RENAMED_KEY, DUPLICATES, ABSENT, SUCCESSOR,
    LOST_COMMIT, LOST_NOTES,
)  # fmt: skip


class Doubt(NamedTuple):
    """A reason why the table may differ from its source."""

    kind: str
    subject: str
    text: str
    """The cause and the remedies, up to the words before the option that accepts it."""
    outdated: Mapping[str, Place] = {}
    """If a snapshot is a remedy: for each source table that needs one, the place that it must follow."""

    @property
    def case(self) -> str:
        return case_of(self.kind, self.subject)


class DoubtError(JobError):
    """The job has stopped before a commit, for these `doubts`."""

    doubts: Sequence[Doubt] = ()


def case_of(kind: str, subject: str = "") -> str:
    return f"{kind}:{subject}" if subject else kind


def cases_for(topic: str, given: Sequence[str]) -> list[str]:
    """Return the cases that apply to a topic, without the prefix `TOPIC/` that they can have. Raises `OptionError`."""
    cases = []
    for text in given:
        head, _, subject = text.partition(":")
        owner, _, kind = head.rpartition("/")
        if kind not in KINDS:
            raise OptionError(f"cannot accept {text!r}; name a case as the job's error does, such as added:origin")
        if owner in ("", topic):
            cases.append(case_of(kind, subject))
    return cases


class Accepted(NamedTuple):
    """The cases that a table's user has accepted."""

    given: Collection[str]
    """Those of this run. A kind alone stands for all of its cases."""
    remembered: Collection[str]

    def is_given(self, kind: str, subject: str = "") -> bool:
        return kind in self.given or case_of(kind, subject) in self.given

    def has(self, kind: str, subject: str = "") -> bool:
        return self.is_given(kind, subject) or case_of(kind, subject) in self.remembered

    def meaning_of_nulls(self, column: str) -> str | None:
        """Return `NULLS` or `UNCHANGED` if the user has chosen one. This run's choice comes first."""
        meanings = NULLS, UNCHANGED
        given = (kind for kind in meanings if self.is_given(kind, column))
        return next(given, None) or next((kind for kind in meanings if self.has(kind, column)), None)

    def with_case(self, kind: str, subject: str = "") -> Accepted:
        opposite = {NULLS: UNCHANGED, UNCHANGED: NULLS}.get(kind, kind)
        kept = set(self.remembered) - {case_of(opposite, subject)}
        return self._replace(remembered=sorted(kept | {case_of(kind, subject)}))


def doubt_error(table: str, doubts: Sequence[Doubt], prefix: str) -> DoubtError:
    """Return the error that names each doubt with its remedies. `prefix` limits a case to one of a pattern's topics."""
    texts = (f"{each.text} --accept {shlex.quote(prefix + each.case)}" for each in doubts)
    error = DoubtError(f"table {table}: " + ". Also, ".join(texts))
    error.doubts = doubts
    return error
