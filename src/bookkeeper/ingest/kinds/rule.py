"""What all rules for recognising source files share: the checkpoint's records, the result, and its final check.

The option `fileKind` selects a rule: `logs`, `deliveries` or `cumulative`, or `unstated` if it is not set. A rule
compares the listing with the checkpoint and decides which rows are new, or stops the run where only the user can know.
Whatever it decides, each byte of each file must be stored, proven to repeat stored data, or named in the report.
`Rule.classify` asserts that before any write.
"""

from __future__ import annotations

import uuid
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum, auto
from functools import cached_property
from posixpath import basename, dirname
from typing import NamedTuple

from ...spark.errors import JobError
from ...streams.formats.buffers import Int64s
from ..files.listing import Listing, SourceFile
from ..files.writers import is_open
from ..parsing.scanning import Scanner
from ..parsing.survey import AFTER_HOLE, Mark, Part, Prefix, Probes, Resume, Survey

PROBES_PER_LINE, EARLIER_VERSIONS = 100, 8
UNSETTLED = "it may still be written to"
_TORN = "{}: line {} was stored before it was complete, and is now stored in full; settleTime holds such a line back"
_HOLE = "{}: skipped {:,} zero bytes at its start, which truncation leaves if the writer does not append"
_AGAIN = "{} was written again with the stored content, and is not stored twice; if it is new, vary its name"
_AGAIN_OR_NEW = (
    "{} has come again with the content that was stored from it, so it may be new or a copy; set skipCopies=false to "
    "store it, or skipCopies=true to leave it out"
)
_EDITED = (
    "{} has changed since it was stored; set changedFiles=store to store all its rows, changedFiles=skip to leave it "
    "out, fileKind=logs if it is a rotated log, or fileKind=cumulative if it repeats the rows of its last version"
)


class FileState(StrEnum):
    STORED = auto()
    PARTIAL = auto()  # stored but for its last line
    REMOVED = auto()  # stored, then removed by cleanSource or by the rotation of a log
    COPY = auto()
    FRAGMENT = auto()
    CHANGED = auto()
    FOLLOWED = auto()  # not a file, but a log's name; its rotations are read from the time `modified` on


STORED_STATES, COPY_STATES = (FileState.STORED, FileState.PARTIAL), (FileState.COPY, FileState.FRAGMENT)
INGESTED_STATES = (*STORED_STATES, FileState.REMOVED)


class FileRecord(NamedTuple):
    """The ingest checkpoint's record of one source file. Fields that older checkpoint formats lack have defaults."""

    name: str
    size: int | None
    modified: int
    path: str = ""
    state: str = FileState.STORED
    digest: str = ""
    length: int = 0
    lines: Sequence[int] | None = None
    earlier: Sequence[str] = ()  # the digests that it had before it grew
    original: str = ""  # for a copy, the file that its content was stored from; for a log, its former name or its link
    head: str | None = None
    inode: int = 0
    inherited: int = 0  # unused; the stored form of a record has its fields by position
    revised: bool = False  # format 3 would compute another digest for this file
    rows: str | None = None  # for a cumulative export, the name of its row hashes; empty once it has a successor
    partition: Sequence[Sequence[str | None]] = ()  # for a followed log
    born: int = 0  # for a log's file, its birth time if the file system has one


@dataclass(frozen=True)
class Delivery:
    """The range of a file's rows that an ingest run must store, and what to checkpoint for the file afterwards."""

    id: str
    known: FileRecord
    survey: Survey
    start: Mark
    end: Mark
    copies: dict[str, FileRecord] = field(default_factory=dict)
    """Other records that are checkpointed along with its rows. Until then, a copy can replace a truncated original."""
    only: Int64s | None = None
    """The indexes of the rows to store, if the others of the range repeat stored rows."""

    @property
    def file(self) -> SourceFile:
        return self.survey.file

    @property
    def size(self) -> int:
        return self.file.size * (self.end.offset - self.start.offset) // max(1, self.survey.whole.end.offset)

    @property
    def parts(self) -> list[Part]:
        if self.only is None:
            return self.survey.parts(self.start, self.end)
        return [replace(self.survey.undivided(), only=self.only)]


@dataclass
class Classification:
    """The result of comparing source files with the ingest checkpoint: rows to store, skipped files and warnings."""

    deliveries: list[Delivery] = field(default_factory=list)
    notes: dict[str, FileRecord | None] = field(default_factory=dict)
    """The checkpoint's file records that change without any rows being stored, as after a rename. None deletes one."""
    skipped: dict[str, str] = field(default_factory=dict)
    changed: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


class Rule(ABC):
    """Finds the rows that are not yet ingested, by comparing source files with the checkpoint. The caller fingerprints
    the files in the attribute `unrecognised`, and passes the results to `classify`."""

    files: list[SourceFile]
    """The files that are not empty, each under one name."""
    unrecognised: list[SourceFile]
    remembered = 100_000
    """How many files that no longer exist stay in the checkpoint, to recognise one that comes again."""
    _forgets_unlisted = True
    _expects_growth = False

    def __init__(
        self, known: Mapping[str, FileRecord], listing: Listing, scanner: Scanner, is_unsettled: Callable[..., bool]
    ) -> None:
        self._listing, self._scanner, self._is_unsettled = listing, scanner, is_unsettled
        self._checkpoint, self._found, self._tails = known, Classification(), True
        self._name_only = scanner.options.flag("fileNameOnly")
        self._ids: dict[str, str] = defaultdict(lambda: uuid.uuid4().hex[:16])  # of new records, by name
        self._warnings: dict[str, list[str]] = defaultdict(list)
        self._stops: list[str] = []
        self._deliveries: dict[str, Delivery] = {}
        self._proven: set[str] = set()  # the names of files that repeat stored rows by other evidence than a digest
        self._claimed: set[str] = set()  # the records that are matched to a file
        self._prepare()

    def probes(self) -> Probes:
        """Return the lengths of recently ingested files, keyed by the checksum of their first line. Hashing an unknown
        file up to these lengths shows whether it is one of them, renamed and perhaps extended."""
        found: dict[int, set[int]] = defaultdict(set)
        for key, each in reversed(list(self._checkpoint.items())) if self.unrecognised else ():
            for first in (each.lines[0], AFTER_HOLE) if each.lines and self._may_be_continued(key) else ():
                if len(found[first]) < PROBES_PER_LINE:
                    found[first].add(each.length)
        return dict(found)

    def lengths(self, file: SourceFile) -> list[int]:
        """Return the lengths of the stored files that `file` most likely continues, whatever its first line."""
        return [self._checkpoint[key].length for key in self._history(file)[-PROBES_PER_LINE:]]

    def classify(self, surveys: Sequence[Survey], *, tails: bool = True) -> Classification:
        """Return which rows of the source files must be ingested, in order. Pass `tails=False` if the reader can only
        read whole files. Raises `JobError` for a file on which only the user can decide."""
        found, self._tails, self._scanner = self._found, tails, self._scanner.with_dialect(surveys)
        self._decide(surveys)
        if self._stops:
            more = f" ({len(self._stops) - 1:,} more files need a choice too)" if self._stops[1:] else ""
            raise JobError(self._stops[0] + more)
        found.deliveries = list(self._deliveries.values())
        found.changed.sort()
        if (found.deliveries or found.notes) and len(self._checkpoint) > self.remembered:
            self._forget()
        for each in found.deliveries:
            if each.survey.hole and tails and each.start == each.survey.start:
                self._warn(_HOLE, each.file.name, each.survey.hole)
        for texts in self._warnings.values():
            found.warnings += texts if len(texts) <= 10 else [f"{texts[0]} (likewise {len(texts) - 1:,} more files)"]
        missed = self._unaccounted(surveys)
        assert not missed, f"rows of {missed} are neither stored, nor repeats, nor reported"
        return found

    def may_clean(self, file: SourceFile, known: FileRecord) -> bool:
        """Return whether `cleanSource` may remove a stored file."""
        return not self._is_unsettled(file, bool(known.earlier))

    def row_hashes(self, records: Iterable[FileRecord | None]) -> dict[str, bytes]:  # noqa: ARG002
        """Return the data that must be in the checkpoint before these records are, by name."""
        return {}

    @abstractmethod
    def _prepare(self) -> None:
        """Set `files` and `unrecognised`, without reading a file."""

    @abstractmethod
    def _decide(self, surveys: Sequence[Survey]) -> None:
        """Fill in `_deliveries`, in the order in which to store them, and the rest of `_found`."""

    def _may_be_continued(self, key: str) -> bool:  # noqa: ARG002
        """Return whether a file under any other name may continue a record."""
        return False

    def _forget(self) -> None:
        """Delete the oldest records of files that no longer exist. Latest exports are counted apart from the rest, so
        that the versions of a frequent export do not displace a rare one."""
        used = {*self._claimed, *self._found.notes}
        used.update(key for each in self._deliveries.values() for key in (each.id, *each.copies))
        listed = {(file.size, file.modified) for file in self.files}
        # A changed file is compared with the last one that was stored under its name.
        last = {(each.name, each.state in INGESTED_STATES): key for key, each in self._checkpoint.items()}
        named, gone = set(last.values()), defaultdict[bool, list[str]](list)
        for key, each in self._checkpoint.items():
            if key in used or each.state == FileState.FOLLOWED:
                continue
            unlisted = each.state != FileState.REMOVED and self._forgets_unlisted and each[1:3] not in listed
            if each.state == FileState.REMOVED or (
                unlisted and not (key in named and self._listing.may_exist(each.name))
            ):
                gone[bool(each.rows)].append(key)
        self._found.notes |= dict.fromkeys(key for keys in gone.values() for key in keys[: -self.remembered])

    def _list(self, *, hard_links: bool, is_final: Callable[[FileRecord], object]) -> list[tuple[str, SourceFile]]:
        """Set `files` and `unrecognised`. Return the other files with their records: those that have the file's name,
        size and time, and for which `is_final` holds."""
        self.files = [file for file in self._listing.without_links(hard=hard_links) if file.size]
        names = {file.name for file in self.files}
        versions = {each[:3]: key for key, each in self._checkpoint.items() if each.name in names and is_final(each)}
        keys = [(versions.get((file.name, file.size, file.modified)), file) for file in self.files]
        self.unrecognised = [file for key, file in keys if key is None]
        return [(key, file) for key, file in keys if key is not None]

    def _history(self, file: SourceFile | FileRecord) -> list[str]:
        """Return the records of the files that have had this file's path, oldest first."""
        return self._by_place.get(self._place(file), [])

    @cached_property
    def _by_place(self) -> dict[str, list[str]]:
        found: dict[str, list[str]] = defaultdict(list)
        for key, each in self._checkpoint.items():
            if each.state in INGESTED_STATES:
                found[self._place(each)].append(key)
        return found

    def _place(self, file: SourceFile | FileRecord) -> str:
        return basename(file.name) if self._name_only else file.name

    def _warn(self, notice: str, *values: object) -> None:
        self._warnings[notice].append(notice.format(*values))

    def _stop(self, cause: str, *values: object) -> None:
        """Fail the run once all files are examined, before it stores anything."""
        self._stops.append(cause.format(*values))

    def _is_busy(self, survey: Survey) -> bool:
        return survey.active or self._is_unsettled(survey.file, False)

    def _is_replaceable(self, old: FileRecord) -> bool:
        """Return whether other content under the name of the stored file `old` is a new file."""
        had_no_rows = old.lines == []
        return had_no_rows or old.state == FileState.REMOVED or self._scanner.options.changed_files == "store"

    def _handle_repeat(self, key: str, survey: Survey) -> None:
        """Handle a file with the content that was stored under its name. It is the same file, unless the source uses
        its names again for new data."""
        old, file, options = self._checkpoint[key], survey.file, self._scanner.options
        rewritten = old.modified != file.modified
        declared_copy = options.skip_copies is True or options.file_identity == "content"
        may_be_new = rewritten and not declared_copy and self._is_replaceable(old) and self._scanner.has_rows(survey)
        if not may_be_new:
            self._found.notes[key] = refreshed(old, survey)
            if rewritten and not declared_copy:
                self._warn(_AGAIN, file.name)
        elif self._is_busy(survey):
            self._found.skipped[file.name] = UNSETTLED
        elif options.skip_copies is False:
            self._deliver_whole(survey)
        else:
            self._stop(_AGAIN_OR_NEW, file.name)

    def _deliver_whole(self, survey: Survey, *, closed: bool = False) -> Delivery | None:
        """Store a new file from its start. `closed` says that nothing more will be written to it."""
        key = self._ids[survey.file.name]
        if (prefix := self._settled(survey, closed=closed)) is not None:
            self._deliveries[key] = Delivery(key, record_of(survey, prefix), survey, survey.start, prefix.end)
        return self._deliveries.get(key)

    def _deliver_rest(self, key: str, old: FileRecord, survey: Survey, *, closed: bool = False) -> FileRecord | None:
        """Store the rows by which a file extends the stored file `old`. Return its new record, if any can be stored."""
        resume = survey.resumes[old.digest]
        torn = resume.start.offset < old.length
        prefix = self._settled(survey, grown=resume.terminated or torn, closed=closed)
        if prefix is None or prefix.end.offset <= old.length:
            return None
        earlier = [*old.earlier[:1], *[*old.earlier[1:], old.digest][1 - EARLIER_VERSIONS :]]
        known = record_of(survey, prefix)._replace(earlier=earlier)
        if torn:
            self._warn(_TORN, known.name, resume.start.line)
        if prefix.end.offset > resume.start.offset:
            self._deliveries[key] = Delivery(key, known, survey, resume.start, prefix.end)
        else:
            self._found.notes[key] = known
        return known

    def _leave_changed(self, survey: Survey) -> None:
        """Stop at a changed file. With `changedFiles=skip`, report it instead, and checkpoint that choice."""
        if self._scanner.options.changed_files != "skip":
            self._stops.append(survey.error or _EDITED.format(survey.file.name))
            return
        self._found.changed.append(survey.file.name)
        self._found.warnings += [survey.error] if survey.error else []
        if not survey.active and not survey.error:
            self._found.notes[f"changed {survey.file.name}"] = record_of(survey)._replace(state=FileState.CHANGED)

    def _settled(self, survey: Survey, *, grown: bool = False, closed: bool = False) -> Prefix | None:
        """Return the part of a file that is safe to ingest now. If the file may still be growing, that is only its
        complete lines, or None if none can be ingested yet."""
        complete = survey.complete if self._tails and survey.error is None else None
        terminated = complete is not None and complete.end == survey.whole.end
        if terminated or not (survey.active or (not closed and self._may_be_unfinished(survey, grown))):
            return survey.whole
        part = f" from line {complete.end.line}" if complete and complete.lines else ""
        self._found.skipped[survey.file.name + part] = UNSETTLED
        return complete if part else None

    def _may_be_unfinished(self, survey: Survey, grown: bool) -> bool:
        """Return whether the writer of a file that does not end with a line end may still add to it."""
        by_default = self._scanner.options.settle_time is None and survey.complete is not None
        has_writer = is_open(survey.file) if by_default else False
        if has_writer is None:
            return self._is_unsettled(survey.file, grown or self._expects_growth)
        return has_writer or self._is_unsettled(survey.file, grown)

    def _record_with(self, owner: str, key: str, known: FileRecord) -> None:
        """Checkpoint a record once the rows of the record `owner` are stored."""
        delivery = self._deliveries.get(owner)
        (delivery.copies if delivery else self._found.notes)[key] = known

    def _unaccounted(self, surveys: Sequence[Survey]) -> list[str]:
        """Return the files with bytes that are not stored, proven to be repeats, or named in the report.

        This uses only the checkpoint, the surveys and the result, so that it does not share a rule's mistakes.
        """
        found, surveyed = self._found, {each.file.name: each for each in surveys}
        named = {*found.skipped, *found.changed, *self._proven}
        deliveries = {each.file.name: each for each in found.deliveries}
        kept = [each for each in self._checkpoint.values() if each.state != FileState.CHANGED]
        versions = {(each.size, each.modified) for each in kept if each.state != FileState.PARTIAL}
        digests = {digest for each in kept for digest in (each.digest, *each.earlier)} if surveys else set()
        missed = []
        for file in (each for each in self.files if each.name not in named):
            if (survey := surveyed.get(file.name)) is None:
                missed += [] if (file.size, file.modified) in versions else [file.name]
                continue
            resumes = [*survey.resumes.items(), (survey.whole.digest, Resume(0, survey.whole.end, True))]
            covered = max([survey.start.offset, *(at.start.offset for digest, at in resumes if digest in digests)])
            if (delivery := deliveries.get(file.name)) and delivery.start.offset <= covered:
                covered = max(covered, delivery.end.offset)
            held = survey.complete and f"{file.name} from line {survey.complete.end.line}" in named
            end = survey.complete.end if survey.complete and held else survey.whole.end
            missed += [file.name] if covered < end.offset else []
        return missed


def record_of(survey: Survey, prefix: Prefix | None = None) -> FileRecord:
    file, (end, digest, lines, head) = survey.file, prefix or survey.whole
    state = FileState.STORED if end == survey.whole.end else FileState.PARTIAL
    known = FileRecord(file.name, file.size, file.modified, file.path, state, digest, end.offset, lines)
    return known._replace(head=head, inode=file.inode, born=file.born, revised=bool(survey.hole or survey.former))


def partition_of(path: str) -> tuple[str, ...]:
    return tuple(part for part in path.split("/")[:-1] if "=" in part)


def refreshed(old: FileRecord, survey: Survey) -> FileRecord:
    """Return the record of a file that has the content of `old` under another name or time."""
    now = record_of(survey)._replace(earlier=old.earlier, original=old.original)
    copy = FileState.FRAGMENT if old.lines == [] else old.state  # as format 2 marks one
    return now._replace(state=copy) if old.state in COPY_STATES else now


def upgraded(known: Mapping[str, FileRecord], surveys: Sequence[Survey], *, name_only: bool) -> dict[str, FileRecord]:
    """Return new versions of the records that older checkpoint formats made for these files.

    A record of format 1 has no digest, and gets that of a file with its size and time and a related name. One of format
    2 or 3 may have a digest that is now computed differently.
    """
    former = {digest: (survey, *now) for survey in surveys for digest, now in survey.former.items()}
    found: dict[str, FileRecord] = {}
    by_time: dict[int, list[str]] = defaultdict(list)
    for key, old in known.items():
        if old.digest in former and not old.revised:
            survey, digest, length = former[old.digest]
            _, _, lines, head = survey.whole
            lines = [*lines[:1], *old.lines[1:]] if lines and old.lines else lines
            head = head[: len(old.head)] if old.head else head
            found[key] = old._replace(digest=digest, length=length, lines=lines, head=head, revised=True)
        elif not old.digest and old.state == FileState.STORED:
            by_time[old.modified].append(key)
    unmatched = {each.file.name: each for each in surveys} if by_time else {}
    for moved in False, True:
        for file in [each.file for each in unmatched.values()]:
            for key in by_time.get(file.modified, ()):
                name, size = known[key][:2]
                rotated = dirname(name) == dirname(file.name) and file.name.startswith(f"{name}.")
                same = name == file.name or (name_only and basename(name) == basename(file.name))
                related = rotated or name.endswith(f"/{file.path}") if moved else same
                if related and key not in found and size in (None, file.size):
                    found[key] = record_of(unmatched.pop(file.name))._replace(name=name)
                    break
    return found
