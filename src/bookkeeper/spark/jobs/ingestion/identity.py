"""Decides which rows of the listed files are new. No I/O of its own.

A file with the name, size and time of a stored one is taken to be that file. Any other is compared by content, in
this order:

1. It is or extends the stored file of its relative path: it was moved with its folder, delivered again, or has grown.
2. It is or extends a stored file that is no longer there: it was renamed or rotated.
3. It equals another stored file, or is the beginning of one that is still there: it is a copy.
4. It has the name of a stored file and shares its lines: it was edited, and its new rows cannot be told from the old.
5. Otherwise all its rows are new.
"""

from __future__ import annotations

import uuid
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from posixpath import basename, dirname
from typing import NamedTuple

from .listing import SourceFile
from .survey import Mark, Prefix, Probes, Resume, Survey

PROBES_PER_LINE = 100
EARLIER_VERSIONS = 8
COMPARED_ORIGINALS = 10
STORE_COPIES = "set skipCopies=false to store it again"

STORED, PARTIAL, REMOVED, COPY, CHANGED = "stored", "partial", "removed", "copy", "changed"


class Known(NamedTuple):
    """A file as the checkpoint records it. Those of earlier releases have only the first three fields."""

    name: str
    size: int | None
    modified: int
    path: str = ""
    state: str = STORED
    """`PARTIAL`: its last line is held back. `REMOVED`: by `cleanSource`. `COPY` and `CHANGED`: it was not read."""
    digest: str = ""
    length: int = 0
    samples: Sequence[int] | None = None
    """Empty for a partial copy, so that no file is taken to continue it."""
    earlier: Sequence[str] = ()
    """The digests that it had before it grew."""
    original: str = ""
    """For a copy, the file that its content was stored from."""


@dataclass(frozen=True)
class Delivery:
    """Rows to store, and the file's record after that."""

    id: str
    known: Known
    survey: Survey
    start: Mark
    end: Mark

    @property
    def file(self) -> SourceFile:
        return self.survey.file

    @property
    def size(self) -> int:
        return self.file.size * (self.end.offset - self.start.offset) // max(1, self.survey.whole.end.offset)


@dataclass(frozen=True)
class Policy:
    is_unsettled: Callable[[SourceFile, bool], bool]
    """Whether a file may still be written to, given whether it has grown before."""
    count_lines: Callable[[SourceFile, Collection[int]], int]
    """How many of these line checksums a file has."""
    starts_with: Callable[[SourceFile, SourceFile], bool]
    """Whether the text of the first file starts with all that of the second."""
    skip_copies: bool = True
    name_only: bool = False


@dataclass
class Sorted:
    deliveries: list[Delivery] = field(default_factory=list)
    notes: dict[str, Known | None] = field(default_factory=dict)
    """Records that change without any rows being stored. None deletes one."""
    copies: dict[str, dict[str, Known]] = field(default_factory=dict)
    """By the id of a delivery, the records of partial copies that must be committed with it."""
    skipped: dict[str, str] = field(default_factory=dict)
    changed: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


class Inventory:
    """Compares one listing with the checkpoint: survey the `unrecognised` files, then call `sort_out`."""

    def __init__(self, known: Mapping[str, Known], files: Sequence[SourceFile], policy: Policy) -> None:
        self._known, self._policy, self._found = known, policy, Sorted()
        self._claimed: dict[str, SourceFile] = {}
        self._renamed: list[tuple[str, str]] = []
        self._moved, self._tails = False, True
        versions = {
            each[:3]: key for key, each in known.items() if each.digest and each.state not in (PARTIAL, REMOVED)
        }
        self.unrecognised = [file for file in files if not self._recognise(file, versions)]
        self._by_path: dict[str, list[str]] = defaultdict(list)
        self._by_digest: dict[str, list[str]] = defaultdict(list)
        self._legacy: dict[int, list[str]] = defaultdict(list)
        self._contents: dict[str, str] = {}
        """The name of a file with each digest."""
        self._pending: set[str] = set()
        """Those of these digests whose rows are not all stored yet."""
        for key, each in known.items() if self.unrecognised else ():
            if self._is_free(key) or policy.name_only:
                self._by_path[self._path(each.path or each.name)].append(key)
                (self._by_digest[each.digest] if each.digest else self._legacy[each.modified]).append(key)
            if each.digest and each.state not in (COPY, CHANGED) and each.samples != []:
                self._contents |= dict.fromkeys((each.digest, *each.earlier), each.name)

    def probes(self) -> Probes:
        """The newest stored files that may have been renamed."""
        found: dict[int, list[int]] = defaultdict(list)
        for key, each in reversed(list(self._known.items()) if self.unrecognised else []):
            if each.samples and self._is_free(key) and len(found[each.samples[0]]) < PROBES_PER_LINE:
                found[each.samples[0]].append(each.length)
        return dict(found)

    def lengths(self, file: SourceFile) -> list[int]:
        """Those of the stored files with this path."""
        return [self._known[key].length for key in self._by_path.get(self._path(file.path), ())][-PROBES_PER_LINE:]

    def sort_out(self, surveys: Iterable[Survey], *, tails: bool = True) -> Sorted:
        """The rest of a grown file precedes all new files, as a rotated log precedes its successor.

        `tails`: whether the reader can start within a file.
        """
        left, self._tails = list(surveys), tails
        for step in self._adopt_in_place, self._same_path, self._adopt_moved, self._renamed_grown, self._renamed_whole:
            left = [survey for survey in left if not step(survey)]
        new: dict[str, str] = {}
        originals = self._originals() if left else {}
        for survey in left:
            if self._is_copy(survey) or self._is_partial_copy(survey, originals) or self._is_edit(survey):
                continue
            if self._deliver_new(survey):
                twin = new.setdefault(survey.whole.digest, survey.file.name)
                if twin != survey.file.name and survey.whole.samples != []:
                    self._found.warnings.append(
                        f"{survey.file.name} arrived with the equal file {twin}; both are stored"
                    )
        if new and self._policy.skip_copies:
            self._warn_of_overlaps()
        if self._renamed:
            (old, name), more = self._renamed[0], len(self._renamed) - 1
            others = f", and {more:,} more files under new names" if more else ""
            self._found.warnings.append(f"recognised {name} as the stored file {old}{others}")
        return self._found

    def _recognise(self, file: SourceFile, versions: Mapping[tuple[str, int | None, int], str]) -> bool:
        key = versions.get((file.name, file.size, file.modified))
        if key is None:
            return False
        known = self._known[key]
        if known.state == COPY and not self._policy.skip_copies:
            return False
        if known.state == COPY:
            self._skip_copy(file, known.original)
        elif known.state == CHANGED:
            self._found.changed.append(file.name)
        self._claimed[key] = file
        return True

    def _path(self, path: str) -> str:
        return basename(path) if self._policy.name_only else path

    def _is_free(self, key: str) -> bool:
        """Whether a record can stand for a file. A copy can, because it may be the one that grows."""
        state = self._known[key].state
        return key not in self._claimed and (state in (STORED, PARTIAL) or (state == COPY and self._policy.skip_copies))

    def _adopt_in_place(self, survey: Survey) -> bool:
        return self._adopt(survey, lambda old: self._path(old) == self._path(survey.file.name))

    def _adopt_moved(self, survey: Survey) -> bool:
        file = survey.file

        def related(old: str) -> bool:
            rotated = dirname(old) == dirname(file.name) and basename(file.name).startswith(basename(old) + ".")
            return rotated or old.endswith(f"/{file.path}")

        return self._adopt(survey, related)

    def _adopt(self, survey: Survey, related: Callable[[str], bool]) -> bool:
        """Add the fingerprint to a record of an earlier release, which has only a size and a time to compare."""
        for key in self._legacy.get(survey.file.modified, ()):
            old = self._known[key]
            if self._is_free(key) and old.size in (None, survey.file.size) and related(old.name):
                self._claim(key, survey.file)
                if not survey.active:
                    self._found.notes[key] = _record(survey, survey.whole)
                return True
        return False

    def _same_path(self, survey: Survey) -> bool:
        return self._continue(survey, self._by_path.get(self._path(survey.file.path), ()))

    def _renamed_whole(self, survey: Survey) -> bool:
        return self._continue(survey, self._by_digest.get(survey.whole.digest, ()))

    def _renamed_grown(self, survey: Survey) -> bool:
        """Before equal files, one of which may be a backup of this one."""
        if survey.whole.digest in self._contents:
            return False
        return self._continue(survey, [key for digest in survey.resumes for key in self._by_digest.get(digest, ())])

    def _continue(self, survey: Survey, keys: Iterable[str]) -> bool:
        """Take the file for the longest of these stored files that it starts with."""

        def fits(old: Known) -> bool:
            return old.digest == survey.whole.digest or (bool(old.samples) and old.digest in survey.resumes)

        keys = [key for key in keys if self._is_free(key) and fits(self._known[key])]
        if not keys:
            return False
        key = max(keys, key=lambda key: (self._known[key].length, self._known[key].name == survey.file.name))
        old, file = self._known[key], survey.file
        self._claim(key, file)
        if old.digest != survey.whole.digest and survey.whole.digest not in self._contents:
            self._pending.add(survey.whole.digest)
        self._contents[survey.whole.digest] = file.name
        if old.digest == survey.whole.digest:
            self._found.notes[key] = _record(survey, survey.whole)._replace(
                state=COPY if old.state == COPY else STORED,
                samples=[] if old.samples == [] else survey.whole.samples,
                earlier=old.earlier,
                original=old.original,
            )
            if old.state == COPY:
                self._skip_copy(file, old.original)
        elif self._tails:
            self._deliver_rest(key, survey, survey.resumes[old.digest])
        else:
            self._found.changed.append(file.name)
        return True

    def _claim(self, key: str, file: SourceFile) -> None:
        old = self._known[key]
        self._claimed[key] = file
        if old.name != file.name:
            self._renamed.append((old.name, file.name))
            self._moved |= old.path == file.path

    def _deliver_rest(self, key: str, survey: Survey, resume: Resume) -> None:
        old = self._known[key]
        prefix = self._settled(survey, grown=resume.terminated or resume.split)
        if prefix is None or prefix.end.offset <= old.length:
            return
        earlier = [*old.earlier[:1], *[*old.earlier[1:], old.digest][1 - EARLIER_VERSIONS :]]
        known = _record(survey, prefix)._replace(earlier=earlier)
        if resume.split:
            self._found.warnings.append(
                f"{survey.file.name}: line {resume.start.line} was stored before it was complete, and is now stored "
                "in full; settleTime holds such a line back"
            )
        if prefix.end.offset > resume.start.offset:
            self._found.deliveries.append(Delivery(key, known, survey, resume.start, prefix.end))
        else:
            self._found.notes[key] = known

    def _settled(self, survey: Survey, *, grown: bool = False) -> Prefix | None:
        """The part of a file that its writer has finished."""
        complete = survey.complete if self._tails and survey.error is None else None
        if not (survey.active or self._policy.is_unsettled(survey.file, grown)):
            return survey.whole
        if complete is not None and complete.end == survey.whole.end:
            return survey.whole
        if complete is None or not complete.samples:
            self._found.skipped[survey.file.name] = "it may still be written to"
            return None
        self._found.skipped[f"{survey.file.name} from line {complete.end.line}"] = "it may still be written to"
        return complete

    def _is_copy(self, survey: Survey) -> bool:
        original = self._contents.get(survey.whole.digest)
        if original is None or not self._policy.skip_copies:
            return False
        if survey.whole.digest in self._pending:  # no note: the original may be truncated before its rows are stored
            self._found.skipped[survey.file.name] = f"it is a copy of {original}; {STORE_COPIES}"
            return True
        self._skip_copy(survey.file, original)
        if not survey.active:
            self._found.notes[_new_id()] = _record(survey, survey.whole)._replace(state=COPY, original=original)
        return True

    def _originals(self) -> dict[int, list[tuple[str, Known]]]:
        """The records of the listed stored files after this run, by their first sample, the newest file first."""
        current = self._found.notes | {each.id: each.known for each in self._found.deliveries}
        found: dict[int, list[tuple[str, Known]]] = defaultdict(list)
        for key in sorted(self._claimed, key=lambda key: -self._claimed[key].modified):
            known = current.get(key) or self._known[key]
            if known.samples and known.state in (STORED, PARTIAL):
                found[known.samples[0]].append((key, known))
        return found

    def _is_partial_copy(self, survey: Survey, originals: Mapping[int, Sequence[tuple[str, Known]]]) -> bool:
        """Whether the file is the beginning of a listed one: a backup of a growing file, or a copy in progress."""
        file, samples = survey.file, survey.whole.samples
        if not samples or not self._policy.skip_copies:
            return False
        sure = 3 if len(samples) == 5 else 1  # of fewer samples, only the first has a known position
        alike = (
            (key, known)
            for key, known in originals.get(samples[0], ())
            if (known.samples or ())[:sure] == samples[:sure] and self._claimed[key].partition == file.partition
        )
        for key, known in islice(alike, COMPARED_ORIGINALS):
            if self._policy.starts_with(original := self._claimed[key], file):
                self._found.skipped[file.name] = f"it is a copy of the beginning of {original.name}; {STORE_COPIES}"
                if not (survey.active or self._policy.is_unsettled(file, False)):
                    self._note_partial_copy(survey, key, known)
                return True
        return False

    def _note_partial_copy(self, survey: Survey, key: str, original: Known) -> None:
        """Record it no earlier than its rows are stored."""
        copy = _record(survey, survey.whole)._replace(state=COPY, samples=[], original=original.name)
        if copy.length > original.length:
            return
        if any(each.id == key for each in self._found.deliveries):
            self._found.copies.setdefault(key, {})[_new_id()] = copy
        else:
            self._found.notes[_new_id()] = copy

    def _warn_of_overlaps(self) -> None:
        """Report new files with the first three lines of another file, of which they were not found to be copies."""

        def start(known: Known) -> tuple[object, ...]:
            return *(part for part in dirname(known.path).split("/") if "=" in part), *(known.samples or ())[:3]

        seen = {
            start(each): each for each in self._known.values() if each.samples and each.state not in (COPY, CHANGED)
        }
        overlaps = [
            (each.known.name, other.name)
            for each in self._found.deliveries
            if each.id not in self._known
            and each.known.samples
            and (other := seen.setdefault(start(each.known), each.known)).digest != each.known.digest
        ]
        if overlaps:
            (name, other_name), more = overlaps[0], len(overlaps) - 1
            others = f" (likewise {more:,} more files)" if more else ""
            self._found.warnings.append(
                f"{name} begins like {other_name} and is stored in full, so their common rows are repeated{others}"
            )

    def _skip_copy(self, file: SourceFile, original: str) -> None:
        source = "under this name" if original == file.name else f"from {original}"
        self._found.skipped[file.name] = f"the same content was stored {source}; {STORE_COPIES}"

    def _is_edit(self, survey: Survey) -> bool:
        file = survey.file
        keys = [*self._by_path.get(self._path(file.path), ()), *self._by_path.get(file.name, ())]
        by_path = self._moved or self._policy.name_only
        stored = [
            self._known[key]
            for key in keys
            if (self._is_free(key) or self._policy.name_only) and (by_path or self._known[key].name == file.name)
        ]
        if not stored or (samples := stored[-1].samples) == []:
            return False
        comparable = samples and survey.whole.samples and not self._policy.name_only
        if samples and comparable and 2 * self._policy.count_lines(file, samples) < len(samples):
            self._found.warnings.append(f"{file.name} has other content than before, and is stored as a new file")
            return False
        self._found.changed.append(file.name)
        self._found.warnings += [survey.error] if survey.error else []
        if not survey.active:  # spares later runs its survey
            self._found.notes[f"changed {file.name}"] = _record(survey, survey.whole)._replace(state=CHANGED)
        return True

    def _deliver_new(self, survey: Survey) -> bool:
        if (prefix := self._settled(survey)) is None:
            return False
        if (changed := f"changed {survey.file.name}") in self._known:
            self._found.notes[changed] = None
        known = _record(survey, prefix)
        self._found.deliveries.append(Delivery(_new_id(), known, survey, survey.start, prefix.end))
        return True


def _new_id() -> str:
    return uuid.uuid4().hex[:16]


def _record(survey: Survey, prefix: Prefix) -> Known:
    file, state = survey.file, STORED if prefix is survey.whole else PARTIAL
    return Known(
        file.name, file.size, file.modified, file.path, state, prefix.digest, prefix.end.offset, prefix.samples
    )
