"""The rule for files of an unstated kind. It decides what the files prove, and stops the run at anything else.

1. A file that extends what was stored under its name is that file. Only its further rows are new. One that was written
   again with the same content may be new or a copy. `skipCopies` says which; without it the run stops.
2. A file with the content and time of a stored file that has gone is that file, moved.
3. A file that equals another, is its beginning or starts with all of it may be new or a copy. The options
   `fileIdentity` and `skipCopies` say which; without them the run stops.
4. Other content under a stored name may be an edit or a new file. `changedFiles` says which; without it the run stops.
5. Any other file is new.

Longer files are examined first, so that an original precedes its partial copies.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from enum import Enum
from typing import NamedTuple

from ..files.listing import SourceFile
from ..parsing.survey import Survey
from .rule import (
    COPY_STATES,
    INGESTED_STATES,
    STORED_STATES,
    UNSETTLED,
    FileRecord,
    FileState,
    Rule,
    partition_of,
    record_of,
    refreshed,
)

COMPARED_FILES = 20
"""How many files with its first rows a new file is compared with. Each comparison reads both files."""

_NEW_OR_COPY = (
    "{} {} {}, so it may be new or a copy; set fileKind=deliveries if every new name is new data, fileKind=logs if the "
    "files are rotated logs, fileKind=cumulative if each export repeats the last, or {}"
)
_REWRITTEN = (
    "{} was written again with the stored content, so it may be new or a copy; set skipCopies=true to leave it out, or "
    "changedFiles=store and skipCopies=false to store it"
)
_LEAVE_OUT = "fileIdentity=content to store only the rows that such a file adds"
_REMOVE = "remove the file if it is a copy"


class Relation(Enum):
    EQUAL = "has the content of"
    SHORTER = "is the beginning of"
    LONGER = "starts with all of"
    UNCOMPARED = "starts with the same rows as"


class Match(NamedTuple):
    """How a source file relates to another file, which is stored or which this run stores."""

    relation: Relation
    key: str
    other: FileRecord


class UnstatedFiles(Rule):
    _forgets_unlisted = False  # a file may return under any name, unless cleanSource removed it

    def _prepare(self) -> None:
        options = self._scanner.options
        self._identity = options.file_identity
        self._skips_copies = self._identity != "path" and options.skip_copies is not False
        self._holders: dict[str, SourceFile] = {}  # the listed file that has a record's content
        for key, file in self._list(hard_links=self._skips_copies, is_final=self._is_final):
            known = self._checkpoint[key]
            self._claim(key, file)
            if known.state in COPY_STATES:
                self._report_copy(known)
            elif known.state == FileState.CHANGED:
                self._found.changed.append(file.name)

    def _is_final(self, known: FileRecord) -> bool:
        if known.state in COPY_STATES:
            return self._skips_copies
        if known.state == FileState.CHANGED:
            return self._scanner.options.changed_files != "store"
        return known.state == FileState.STORED and bool(known.digest)

    def _may_be_continued(self, key: str) -> bool:
        state = self._checkpoint[key].state
        return state in INGESTED_STATES or (state in COPY_STATES and self._skips_copies)

    def _decide(self, surveys: Sequence[Survey]) -> None:
        if not surveys:
            return
        self._contents = _Contents(surveys)
        for key in filter(self._may_be_continued, self._checkpoint):
            self._contents.add(key, self._checkpoint[key])
        ranked = sorted(surveys, key=self._rank)
        ranked = [each for each in ranked if not self._continue_in_place(each)]
        ranked = [each for each in ranked if not self._follow_move(each)]
        for survey in ranked:
            self._examine(survey)
        order = {each.file.name: at for at, each in enumerate(surveys)}
        grown_first = sorted(self._deliveries.values(), key=lambda at: (not at.known.earlier, order[at.file.name]))
        self._deliveries = {each.id: each for each in grown_first}

    def _rank(self, survey: Survey) -> tuple[int, bool, int]:
        has_new_name = not self._history(survey.file)
        return -survey.whole.end.offset, has_new_name, survey.file.modified

    def _claim(self, key: str, file: SourceFile) -> None:
        self._claimed.add(key)
        self._holders[key] = file

    def _is_missing(self, key: str) -> bool:
        """Return whether a stored file has not been found so far, although ingest did not remove it."""
        return key not in self._claimed and self._checkpoint[key].state in STORED_STATES

    def _continue_in_place(self, survey: Survey) -> bool:
        """Handle a file that equals or extends the last one with its name. Return whether it does."""
        if not (history := self._history(survey.file)):
            return False
        key = history[-1]
        old = self._checkpoint[key]
        if old.digest == survey.whole.digest:
            self._claim(key, survey.file)
            if self._may_reuse_name(old, survey):
                self._stop_at_repeat(survey)
            else:
                self._handle_repeat(key, survey)
            return True
        grown = old.digest in survey.resumes and self._is_missing(key) and self._tails
        if grown and self._identity != "content":  # by content, another file may have these rows too
            self._extend(key, old, survey)
            return True
        return False

    def _may_reuse_name(self, old: FileRecord, survey: Survey) -> bool:
        """Return whether a file was written again with its stored content, and no option says what that means."""
        undeclared = self._identity == "auto" and self._scanner.options.skip_copies is None
        rewritten = old.modified != survey.file.modified and old.state in STORED_STATES
        return undeclared and rewritten and self._scanner.has_rows(survey)

    def _stop_at_repeat(self, survey: Survey) -> None:
        if self._is_busy(survey):  # it may be about to grow
            self._found.skipped[survey.file.name] = UNSETTLED
        else:
            self._stop(_REWRITTEN, survey.file.name)

    def _follow_move(self, survey: Survey) -> bool:
        """Handle a file that has the content and time of a stored file that is missing. Return whether it has."""
        file = survey.file
        for key, old in self._contents.equal_to(survey.whole.digest):
            allowed = self._identity != "path" or old.path in ("", file.path)  # format 1 has no path
            unchanged = old.modified == file.modified and old.digest == survey.whole.digest
            if allowed and unchanged and self._is_missing(key):
                self._move(key, survey)
                return True
        return False

    def _examine(self, survey: Survey) -> None:
        """Decide on a file that nothing proves to be a stored one."""
        match = self._match(survey)
        if match is None or self._is_declared_new(survey.file, match) or not self._scanner.has_rows(survey):
            self._deliver_unless_changed(survey)
        elif not self._is_declared_copy(match):
            self._stop_at_doubt(survey, match)
        elif match.relation is Relation.LONGER:
            key = match.key if self._is_missing(match.key) else self._ids[survey.file.name]
            self._extend(key, match.other, survey)
        elif match.other.digest == survey.whole.digest and self._is_missing(match.key):
            self._move(match.key, survey)
        else:
            self._skip_copy(survey, match)

    def _match(self, survey: Survey) -> Match | None:
        """Find a file that holds all rows of this one, or else the longest whose rows this one starts with."""
        file = survey.file
        own = set(filter(self._is_missing, self._history(file)))

        def likelihood(match: Match) -> tuple[bool, bool, bool]:
            return match.other.state in INGESTED_STATES, match.other.path == file.path, self._is_missing(match.key)

        equal = [Match(Relation.EQUAL, *each) for each in self._contents.equal_to(survey.whole.digest)]
        if equal := [each for each in equal if each.key not in own]:
            return max(equal, key=likelihood)
        alike = [each for each in self._contents.longer_than(survey) if each[0] not in own]
        uncompared = None
        for count, (key, other) in enumerate(reversed(alike)):
            if key not in self._holders or count >= COMPARED_FILES:
                uncompared = Match(Relation.UNCOMPARED, key, other)
            elif self._scanner.starts_with(self._holders[key], file):
                return Match(Relation.SHORTER, key, other)
        for digest in reversed(survey.resumes):
            longer = [Match(Relation.LONGER, *each) for each in self._contents.equal_to(digest)]
            longer = [each for each in longer if each.other.digest == digest]
            if longer := [each for each in longer if each.key not in own or self._identity == "content"]:
                return max(longer, key=likelihood)
        return uncompared

    def _is_declared_new(self, file: SourceFile, match: Match) -> bool:
        same_path = match.other.path == file.path
        if self._identity == "path" and not same_path:
            return True
        may_be_moved = self._is_missing(match.key) and (same_path or match.relation is Relation.LONGER)
        return self._scanner.options.skip_copies is False and not may_be_moved

    def _is_declared_copy(self, match: Match) -> bool:
        if match.relation is Relation.UNCOMPARED:
            return False
        if match.relation is Relation.LONGER:
            return self._identity == "content" and self._tails
        return self._identity == "content" or self._scanner.options.skip_copies is True

    def _stop_at_doubt(self, survey: Survey, match: Match) -> None:
        name = survey.file.name
        if match.relation is not Relation.LONGER and self._is_busy(survey):  # its next rows may differ
            self._found.skipped[name] = UNSETTLED
            return
        unproven = match.relation is Relation.UNCOMPARED or (match.relation is Relation.LONGER and not self._tails)
        remedy = _REMOVE if unproven else _LEAVE_OUT
        self._stop(_NEW_OR_COPY, name, match.relation.value, match.other.name, remedy)

    def _deliver_unless_changed(self, survey: Survey) -> None:
        file, history = survey.file, self._history(survey.file)
        old = self._checkpoint[history[-1]] if history else None
        if old is None or self._is_replaceable(old):
            self._deliver_whole(survey)
            self._remember(self._ids[file.name], survey)
            return
        shorter = survey.whole.end.offset < old.length
        may_catch_up = survey.error is not None or (shorter and (old.head or "").startswith(survey.whole.head))
        if may_catch_up and self._is_busy(survey):  # it is being written again from its start
            self._found.skipped[file.name] = UNSETTLED
        else:
            self._leave_changed(survey)

    def _extend(self, key: str, old: FileRecord, survey: Survey) -> None:
        self._deliver_rest(key, old, survey)
        self._remember(key, survey)

    def _remember(self, key: str, survey: Survey) -> None:
        """Let the other files of this run be compared with one that it stores."""
        self._claim(key, survey.file)
        self._contents.add(key, record_of(survey))

    def _move(self, key: str, survey: Survey) -> None:
        self._claim(key, survey.file)
        self._found.notes[key] = refreshed(self._checkpoint[key], survey)

    def _skip_copy(self, survey: Survey, match: Match) -> None:
        """Leave out a copy. It is checkpointed only once its rows are stored, so that it can replace an original that
        is truncated before then."""
        state = FileState.COPY if match.relation is Relation.EQUAL else FileState.FRAGMENT
        copy = record_of(survey)._replace(state=state, original=match.other.original or match.other.name)
        self._report_copy(copy)
        delivery = self._deliveries.get(match.key)
        stored = delivery.known if delivery else self._checkpoint.get(match.key)
        if stored and copy.length <= stored.length and not survey.active:
            self._record_with(match.key, f"copy {copy.name}", copy)

    def _report_copy(self, copy: FileRecord) -> None:
        part = "the beginning of " if copy.state == FileState.FRAGMENT else ""
        self._found.skipped[copy.name] = f"it is a copy of {part}{copy.original}; set skipCopies=false to store it"


_Start = tuple[tuple[str, ...], int, str | None]
"""A file's partition, the checksum of its first line, and the beginning of its `FileRecord.head`."""


class _Contents:
    """An index of files by their digests, and by those first lines that the given new files have."""

    def __init__(self, surveys: Sequence[Survey]) -> None:
        self._by_digest: dict[str, list[tuple[str, FileRecord]]] = defaultdict(list)
        self._by_start: dict[_Start, list[tuple[str, FileRecord]]] = {
            start: [] for each in surveys for start in _starts_of(each)
        }
        self._head_lengths = {len(each.whole.head) for each in surveys}

    def add(self, key: str, known: FileRecord) -> None:
        if known.lines == []:  # it has no rows
            return
        for digest in known.digest, *known.earlier:
            self._by_digest[digest].append((key, known))
        if not known.lines or known.state in COPY_STATES:
            return
        heads = {None if known.head is None else known.head[:length] for length in self._head_lengths}
        for head in heads:
            if (alike := self._by_start.get((partition_of(known.path), known.lines[0], head))) is not None:
                alike.append((key, known))

    def equal_to(self, digest: str) -> Sequence[tuple[str, FileRecord]]:
        """Return the files that have this digest, or had it before they grew."""
        return self._by_digest.get(digest, ())

    def longer_than(self, survey: Survey) -> list[tuple[str, FileRecord]]:
        """Return the files that have the first lines of a new file and are longer, in the order of their addition."""
        alike = (each for start in _starts_of(survey) for each in self._by_start[start])
        return [(key, known) for key, known in alike if known.length > survey.whole.end.offset]


def _starts_of(survey: Survey) -> Iterator[_Start]:
    if survey.whole.lines:
        for head in None, survey.whole.head:  # the records of format 2 have no head
            yield partition_of(survey.file.path), survey.whole.lines[0], head
