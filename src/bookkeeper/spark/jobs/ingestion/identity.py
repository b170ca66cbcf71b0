"""Decides which rows of an ingest's source files are new, by comparing the files with those in its checkpoint. No I/O.

A file whose name, size and modification time match the checkpoint is unchanged. Otherwise the first true rule applies:

1. The file equals or extends an ingested file that is not found elsewhere. Only the added rows are ingested.
2. It equals other ingested content (`COPY`), or is a prefix of another source file (`FRAGMENT`).
3. It has overwritten an ingested file and kept that file's lines (`CHANGED`), so new rows cannot be told from old ones.
4. Otherwise all its rows are new.

Rule 1 matches the longest ingested files first, so equal content wins over a common prefix. In an ambiguous case, the
message to the user names the option that overrides the decision.
"""

from __future__ import annotations

import re
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum, auto
from heapq import nlargest
from math import inf
from posixpath import basename, dirname
from typing import NamedTuple

from .listing import ROTATED, Listing, SourceFile
from .scanning import Scanner
from .survey import BANNER_LINES, ENDING_LINES, HEAD_DIGITS, Mark, Prefix, Probes, Resume, Survey

PROBES_PER_LINE, EARLIER_VERSIONS, COMPARED_ORIGINALS, SHORT_LINES = 100, 8, 10, 8
MAX_FIXED_LINES = 2 * BANNER_LINES  # the banner and footer that two logs may share
_REUSED = re.compile(r"\.\d{1,3}(\.(gz|bz2|xz|zst))?$")  # every rotation gives such a name to another log

_RENAMED = "recognised {} as the stored file {}; if every new name is a new file, rerun with fileIdentity=path"
_AGAIN = "{} was written again with the stored content; if it is new, vary its name and set fileIdentity=path"
_COPY_GREW = "{} was a copy of {}, so only its further rows are stored; if such files are new, set fileIdentity=path"
_TWINS = "{} arrived with the equal file {}; both are stored, unless you set fileIdentity=content"
_OVERLAP = "{} begins like {} and is stored in full; if such files continue others, set fileIdentity=content"
_REPLACED = "{} has other content than before, and is stored as a new file; changedFiles=skip leaves such files out"
_NEXT_LOG = "{} repeats lines stored from {}, and is read in full as the next log; changedFiles=skip leaves edits out"
_TORN = "{}: line {} was stored before it was complete, and is now stored in full; settleTime holds such a line back"


class FileState(StrEnum):
    STORED = auto()
    PARTIAL = auto()  # stored but for its last line
    REMOVED = auto()  # stored, then removed by cleanSource
    COPY = auto()
    FRAGMENT = auto()
    CHANGED = auto()


_STORED, _COPIES = (FileState.STORED, FileState.PARTIAL), (FileState.COPY, FileState.FRAGMENT)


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
    original: str = ""  # for a copy, the file that its content was stored from
    head: str | None = None
    inode: int = 0
    inherited: int = 0  # the length that counts as stored only because a file with another path had it

    @property
    def may_be_banner(self) -> bool:
        return bool(self.lines) and self.head is not None and len(self.head) < BANNER_LINES * HEAD_DIGITS


@dataclass(frozen=True)
class Delivery:
    """The range of a file's rows that an ingest run must store, and what to checkpoint for the file afterwards."""

    id: str
    known: FileRecord
    survey: Survey
    start: Mark
    end: Mark
    copies: dict[str, FileRecord] = field(default_factory=dict)
    """The file's copies, checkpointed along with its rows. Until then, a copy can replace a truncated original."""

    @property
    def file(self) -> SourceFile:
        return self.survey.file

    @property
    def size(self) -> int:
        return self.file.size * (self.end.offset - self.start.offset) // max(1, self.survey.whole.end.offset)


@dataclass
class Classification:
    """The result of comparing source files with the ingest checkpoint: rows to store, skipped files and warnings."""

    deliveries: list[Delivery] = field(default_factory=list)
    notes: dict[str, FileRecord | None] = field(default_factory=dict)
    """The checkpoint's file records that change without any rows being stored, as after a rename. None deletes one."""
    skipped: dict[str, str] = field(default_factory=dict)
    changed: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


class Inventory:
    """Finds the rows that are not yet ingested, by comparing source files with the checkpoint. The caller fingerprints
    the files in the attribute `unrecognised`, and passes the results to `classify`."""

    def __init__(
        self, known: Mapping[str, FileRecord], listing: Listing, scanner: Scanner, is_unsettled: Callable[..., bool]
    ) -> None:
        self._listing, self._scanner, self._is_unsettled = listing, scanner, is_unsettled
        self._found, self._moved, self._tails = Classification(), False, True
        options, files = scanner.options, [file for file in listing.files if file.size]
        self._identity, self._on_change = options.file_identity, options.changed_files
        self._skip_copies, self._name_only = options.flag("skipCopies", True), options.flag("fileNameOnly")
        self._known = {key: each for key, each in known.items() if self._still_applies(each)}
        self._wanted_copies = {each[:3] for each in known.values() if each.state in _COPIES and not self._skip_copies}
        self._times = {each.name: inf for each in known.values()} | {file.name: file.modified for file in files}
        self._claimed, self._unmatched, self._deliveries = set[str](), dict[str, Survey](), dict[str, Delivery]()
        self._ids: dict[str, str] = defaultdict(lambda: uuid.uuid4().hex[:16])  # of new records, by name
        self._warnings: dict[str, list[str]] = defaultdict(list)
        self._by_path: dict[str, list[str]] = defaultdict(list)
        self._by_digest: dict[str, list[str]] = defaultdict(list)
        self._contents: dict[tuple[str, str], tuple[str, str]] = {}  # id and name, by scope and digest
        self._originals: dict[int, list[tuple[str, SourceFile, str]]] = defaultdict(list)  # by first line
        versions = {each[:3]: key for key, each in self._known.items() if each.digest}
        self.unrecognised = [
            file for file in files if not self._recognise(file, versions.get((file.name, file.size, file.modified)))
        ]
        for key, each in self._known.items() if self.unrecognised else ():
            if each.state in _STORED + _COPIES or (self._name_only and each.state == FileState.REMOVED):
                self._by_path[self._path(each.path or each.name)].append(key)
            if each.state in _STORED + _COPIES:
                self._by_digest[each.digest or str(each.modified)].append(key)
            if each.state in (*_STORED, FileState.REMOVED) and each.digest and each.lines != []:
                self._contents |= {
                    (self._scope(each.path), at): (key, each.name) for at in (each.digest, *each.earlier)
                }

    def probes(self) -> Probes:
        """Return the lengths of recently ingested files, keyed by the checksum of their first line. Hashing an unknown
        file up to these lengths shows whether it is one of them, renamed and perhaps extended."""
        found: dict[int, set[int]] = defaultdict(set)
        for key, each in reversed(self._known.items()) if self.unrecognised else ():
            free = key not in self._claimed or self._identity == "content"
            if free and each.lines and each.digest in self._by_digest and len(found[each.lines[0]]) < PROBES_PER_LINE:
                found[each.lines[0]].add(each.length)
        return dict(found)

    def lengths(self, file: SourceFile) -> list[int]:
        """Return the lengths previously ingested from a file's path, at which to compare its prefixes with old data."""
        return [length for each in self._history(file)[-PROBES_PER_LINE:] for length in (each.length, each.inherited)]

    def classify(self, surveys: Sequence[Survey], *, tails: bool = True) -> Classification:
        """Return which rows of the source files must be ingested, listing files that have grown before new ones. Pass
        `tails=False` if the reader can only read whole files."""
        self._tails, names = tails, {each.name for each in self._known.values() if each.state in _STORED}
        ranked = sorted(surveys, key=lambda at: (-at.whole.end.offset, at.file.name not in names, at.file.modified))
        self._unmatched = {each.file.name: each for each in ranked}  # an original precedes its copies
        for moved in False, True:
            for survey in list(self._unmatched.values()):
                self._match_format_1(survey, moved)
        claims: dict[str, list[Survey]] = defaultdict(list)
        for survey in self._unmatched.values():
            for digest in filter(self._by_digest.get, dict.fromkeys([survey.whole.digest, *survey.resumes])):
                claims[digest].append(survey)
        for digest in sorted(claims, key=lambda digest: -self._known[self._by_digest[digest][0]].length):
            self._assign(self._by_digest[digest], claims[digest])
        for survey in self._unmatched.values():
            if not self._skip_if_copy(survey) and not self._skip_if_edited(survey):
                self._deliver_new(survey)
        order, found = {each.file.name: at for at, each in enumerate(surveys)}, self._found
        found.deliveries = sorted(self._deliveries.values(), key=lambda at: (not at.known.earlier, order[at.file.name]))
        found.changed.sort()
        self._report_overlaps()
        for texts in self._warnings.values():
            found.warnings += texts if len(texts) <= 10 else [f"{texts[0]} (likewise {len(texts) - 1:,} more files)"]
        return found

    def _still_applies(self, known: FileRecord) -> bool:
        """Return whether the checkpoint's record of a file is still valid. A skipped file's record becomes invalid when
        the options or rules for skipping change, so that ingest considers the file again."""
        if known.state in _COPIES:
            return self._skip_copies and (self._identity != "path" or known.original == known.name)
        return known.state != FileState.CHANGED or (self._on_change != "store" and known.head is not None)

    def _path(self, path: str) -> str:
        return basename(path) if self._name_only else path

    def _history(self, file: SourceFile) -> list[FileRecord]:
        """Return the checkpoint's records of the files that have had this file's path, oldest first."""
        return [self._known[key] for key in self._by_path.get(self._path(file.path), ())]

    def _scope(self, path: str) -> str:
        """Return the key within which files can be duplicates: the path with `fileIdentity=path`, else a constant."""
        return self._path(path) if self._identity == "path" else ""

    def _warn(self, notice: str, *values: object) -> None:
        self._warnings[notice].append(notice.format(*values))

    def _recognise(self, file: SourceFile, key: str | None) -> bool:
        if key is None or (known := self._known[key]).state in (FileState.PARTIAL, FileState.REMOVED):
            return False
        if known.inherited and self._identity == "path":
            return False
        self._claim(key, file, known)
        return True

    def _claim(self, key: str, file: SourceFile, now: FileRecord) -> None:
        """Mark the checkpoint record `key` as matched to a source file, so that no other file can match it."""
        self._claimed.add(key)
        if now.state in _COPIES:
            part = "the beginning of " if now.state == FileState.FRAGMENT else ""
            self._found.skipped[file.name] = f"it is a copy of {part}{now.original}; set skipCopies=false to store it"
        elif now.state == FileState.CHANGED:
            self._found.changed.append(file.name)
        elif now.lines != []:
            self._contents.setdefault((self._scope(file.path), now.digest), (key, file.name))
            if now.lines and self._identity != "path":
                self._originals[now.lines[0]].append((key, file, now.head or ""))

    def _match_format_1(self, survey: Survey, moved: bool) -> None:
        """Match a file to a record in the oldest checkpoint format, which has no content hash, and upgrade it."""
        file = survey.file
        for key in self._by_digest.get(str(file.modified), ()):
            name, size = self._known[key][:2]
            rotated = dirname(name) == dirname(file.name) and file.name.startswith(f"{name}.")
            related = rotated or name.endswith(f"/{file.path}") if moved else self._path(name) == self._path(file.name)
            if related and key not in self._claimed and size in (None, file.size):
                self._continue(key, _record(survey)._replace(name=name, path=""), survey)
                return

    def _assign(self, keys: Sequence[str], surveys: Sequence[Survey]) -> None:
        """Match source files to the checkpoint records `keys` when content alone cannot tell the files apart, as with
        two logs that start with the same banner. Name, path, modification time and inode break the tie."""
        quiet = [each for each in surveys if self._known[keys[0]].may_be_banner and ROTATED.search(each.file.name)]
        rounds: list[tuple[Sequence[Survey], Callable[[FileRecord], object]]] = [
            (quiet, lambda each: (each.digest, each.modified, each.inode)),
            (surveys, lambda each: each.name),
            (surveys, lambda each: self._path(each.path)),
            (quiet, lambda each: (each.digest, each.modified)),
            (surveys, lambda _: None),
        ]
        for candidates, trait in rounds[1:3] if self._identity == "path" else rounds:
            free: dict[object, list[str]] = defaultdict(list)
            for key in sorted(keys, key=lambda key: self._known[key].state in _STORED):
                free[trait(self._known[key])] += [key] if key not in self._claimed else []
            for survey in candidates:
                if (found := free.get(trait(_record(survey)))) and self._may_continue(found[-1], survey):
                    self._continue(key := found.pop(), self._known[key], survey)
        for survey in surveys if self._identity == "content" else ():
            if survey.whole.digest != self._known[keys[0]].digest and self._may_continue(keys[0], survey):
                self._continue(self._ids[survey.file.name], self._known[keys[0]], survey)

    def _may_continue(self, key: str, survey: Survey) -> bool:
        old, file = self._known[key], survey.file
        if file.name not in self._unmatched or (self._identity == "path" and self._was_replaced(key, old)):
            return False
        if old.may_be_banner and basename(old.name) != basename(file.name) and self._listing.last_rotation(file):
            return False
        if old.digest == survey.whole.digest:
            wanted = _record(survey)[:3] in self._wanted_copies
            return old.name == file.name or not (wanted or self._is_backup(file, old))
        only_whole = not old.lines or (not self._tails and self._on_change == "store")
        if only_whole or (old.state == FileState.FRAGMENT and self._identity != "content"):
            return False
        in_place = old.state in _STORED and old.path == file.path and not ROTATED.search(file.name)
        return (in_place and self._identity != "content") or self._original(survey) is None

    def _is_backup(self, file: SourceFile, old: FileRecord) -> bool:
        """Return whether `file` is a backup copy made before the ingested file `old` was edited."""
        edited = self._unmatched.get(old.name) if self._skip_copies and old.lines and old.state in _STORED else None
        return edited is not None and not 0 < old.inode == file.inode and self._is_edit(old, edited, file)

    def _was_replaced(self, key: str, old: FileRecord) -> bool:
        return self._by_path.get(self._path(old.path), [key])[-1] != key

    def _continue(self, key: str, old: FileRecord, survey: Survey) -> None:
        file, now = self._unmatched.pop(survey.file.name).file, _record(survey)
        rotated = ROTATED.search(file.name) and ROTATED.sub("", old.name) == ROTATED.sub("", file.name)
        if rotated and (self._is_rotated_log(file) or old.modified == file.modified):
            pass  # rotation explains the new name and time
        elif old.name != file.name or self._was_replaced(key, old):
            self._warn(_RENAMED, file.name, old.name)
            self._moved |= old.name != file.name and old.path == file.path
            if old.path and self._path(old.path) != self._path(file.path):
                old = old._replace(inherited=old.length)
        elif old.digest == now.digest and old.modified != now.modified and old.state in _STORED:
            self._warn(_AGAIN, file.name)
        if old.digest == now.digest:
            copy = FileState.FRAGMENT if old.lines == [] else old.state  # as format 2 marks one
            state = copy if old.state in _COPIES else now.state
            now = now._replace(state=state, earlier=old.earlier, original=old.original)
            if old.inherited and self._identity == "path":
                ends = (each.start for each in survey.resumes.values() if each.length == old.inherited)
                self._deliveries[key] = Delivery(key, now, survey, survey.start, next(ends, survey.whole.end))
            elif not survey.active:
                self._found.notes[key] = now._replace(inherited=old.inherited)
        elif self._tails:
            self._deliver_rest(key, old, survey, survey.resumes[old.digest])
        else:
            now = now._replace(state=FileState.CHANGED)
        self._claim(key, file, now)

    def _deliver_rest(self, key: str, old: FileRecord, survey: Survey, resume: Resume) -> None:
        torn = resume.start.offset < old.length
        prefix = self._settled(survey, grown=resume.terminated or torn)
        if prefix is None or prefix.end.offset <= old.length:
            return
        earlier = [*old.earlier[:1], *[*old.earlier[1:], old.digest][1 - EARLIER_VERSIONS :]]
        inherited = old.length if old.state in _COPIES and old.original != old.name else old.inherited
        known = _record(survey, prefix)._replace(earlier=earlier, inherited=inherited)
        if torn:
            self._warn(_TORN, known.name, resume.start.line)
        if old.state in _COPIES:
            self._warn(_COPY_GREW, known.name, old.original)
        if prefix.end.offset > resume.start.offset:
            self._deliveries[key] = Delivery(key, known, survey, resume.start, prefix.end)
        else:
            self._found.notes[key] = known

    def _deliver_new(self, survey: Survey) -> None:
        key = self._ids[survey.file.name]
        if self._identity == "content":
            self._claim(key, survey.file, _record(survey))
        if (prefix := self._settled(survey)) is not None:
            self._deliveries[key] = Delivery(key, _record(survey, prefix), survey, survey.start, prefix.end)

    def _settled(self, survey: Survey, *, grown: bool = False) -> Prefix | None:
        """Return the part of a file that is safe to ingest now. If the file may still be growing, that is only its
        complete lines, or None if none can be ingested yet."""
        complete = survey.complete if self._tails and survey.error is None else None
        terminated = complete is not None and complete.end == survey.whole.end
        if terminated or not (survey.active or self._is_unsettled(survey.file, grown)):
            return survey.whole
        part = f" from line {complete.end.line}" if complete and complete.lines else ""
        self._found.skipped[survey.file.name + part] = "it may still be written to"
        return complete if part else None

    def _original(self, survey: Survey) -> tuple[FileState, str, str] | None:
        """Detect whether a file is a full copy (`COPY`) or a prefix (`FRAGMENT`) of another source file. Return that
        state with the other file's checkpoint id and name, or None if it is neither."""
        file, whole = survey.file, survey.whole
        if not self._skip_copies or (_record(survey).may_be_banner and self._rotation(file)):
            return None
        if equal := self._contents.get((self._scope(file.path), whole.digest)):
            return FileState.COPY, *equal
        alike = (
            (key, other)
            for key, other, head in (self._originals.get(whole.lines[0], ()) if whole.lines else ())
            if head.startswith(whole.head[: len(head)]) and other.partition == file.partition
        )
        for key, other in nlargest(COMPARED_ORIGINALS, alike, key=lambda each: each[1].modified):
            if self._scanner.starts_with(other, file):
                return FileState.FRAGMENT, key, other.name
        rotated = ROTATED.search(file.name) if whole.lines and self._identity != "path" else None
        for name in (file.name[: rotated.start()], file.name.removesuffix(rotated[1] or "")) if rotated else ():
            log = self._unmatched.get(name, survey)  # new itself, and being copied or compressed by its rotation
            quiet = _record(survey).may_be_banner and file.modified < log.file.modified
            if log is not survey and log.whole.lines and not quiet and self._scanner.starts_with(log.file, file):
                return FileState.FRAGMENT, self._ids[name], name
        return None

    def _rotation(self, file: SourceFile) -> SourceFile | None:
        """Return a file's rotated copy, such as `app.log.1`, if one has appeared since the file was last ingested."""
        found = self._listing.last_rotation(file)
        return found if found and all(found.modified >= each.modified for each in self._history(file)[-1:]) else None

    def _is_rotated_log(self, file: SourceFile) -> bool:
        """Return whether a file results from log rotation: a fresh `app.log`, or an `app.log.1` no newer than it."""
        log = ROTATED.sub("", file.name)
        return bool(self._rotation(file)) if log == file.name else file.modified <= self._times.get(log, 0)

    def _skip_if_copy(self, survey: Survey) -> bool:
        if (found := self._original(survey)) is None:
            return False
        (state, key, name), own = found, self._ids[survey.file.name]
        self._claim(own, survey.file, copy := _record(survey)._replace(state=state, original=name))
        delivery = self._deliveries.get(key)
        stored = delivery.known if delivery else self._found.notes.get(key) or self._known.get(key)
        growing = survey.active or (state == FileState.FRAGMENT and self._is_unsettled(survey.file, False))
        if stored and copy.length <= stored.length and not growing:
            (delivery.copies if delivery else self._found.notes)[own] = copy
        return True

    def _skip_if_edited(self, survey: Survey) -> bool:
        file, by_path = survey.file, self._moved or self._name_only
        keys = [*self._by_path.get(file.name, ()), *self._by_path.get(self._path(file.path), ())]
        key = next((key for key in reversed(keys) if by_path or self._known[key].name == file.name), None)
        if key is None or (key in self._claimed and not self._name_only):
            return False
        if (old := self._known[key]).lines == [] or old.state == FileState.FRAGMENT:
            return False
        if self._on_change != "skip" and not self._is_edit(old, survey, self._rotation(file)):
            if not (old.lines and self._is_rotated_log(file)):
                self._warn(_REPLACED, file.name)
            self._found.notes[f"changed {file.name}"] = None
            return False
        self._found.changed.append(file.name)
        self._found.warnings += [survey.error] if survey.error else []
        if not survey.active and not survey.error:  # spares later runs its survey
            self._found.notes[f"changed {file.name}"] = _record(survey)._replace(state=FileState.CHANGED)
        return True

    def _is_edit(self, old: FileRecord, survey: Survey, backup: SourceFile | None) -> bool:
        """Return whether a source file is an edit of the ingested file `old`, not a new file with the same name."""
        if self._on_change == "store" or self._name_only or not old.digest:
            return self._on_change != "store"
        if _REUSED.search(old.name) or not self._keeps_lines(old, survey):
            return False
        if backup is None or not old.lines or self._on_change == "skip":
            return True
        may_be_log = self._scanner.options.format == "text" or 0 < old.inode == backup.inode
        return self._scanner.has_most_lines(survey.file, backup, MAX_FIXED_LINES if may_be_log else 2)

    def _keeps_lines(self, old: FileRecord, survey: Survey) -> bool:
        new, head, present = survey.whole, old.head or "", self._scanner.line_checksums(survey.file)
        if not old.lines or not new.lines:
            return True
        if old.head is None:  # format 2 has other lines, and keeps its rule
            return 2 * len(set(old.lines).difference(present)) <= len(old.lines)
        common = new.head[:-HEAD_DIGITS] if len(head) == len(new.head) and old.may_be_banner else new.head
        if old.lines[0] == new.lines[0] and head.startswith(common):
            return True
        missing = set(old.lines[-ENDING_LINES:]).difference(present)
        return len(missing) <= 1 and (old.lines[-1] not in missing or len(head) >= SHORT_LINES * HEAD_DIGITS)

    def _report_overlaps(self) -> None:
        """Warn about new files that start like another ingested file, because they may duplicate its rows."""

        def start(known: FileRecord) -> tuple[object, ...]:
            partition = (part for part in dirname(known.path).split("/") if "=" in part)
            return *partition, known.lines[0] if known.lines else known.digest

        new = [each for each in self._found.deliveries if not each.known.earlier and each.known.lines != []]
        stored: Iterable[FileRecord] = self._known.values() if new else ()
        seen = {start(each): each for each in stored if each.state in (*_STORED, FileState.REMOVED)}
        for each in new:
            other = seen.setdefault(start(each.known), each.known)
            before = [other, *self._history(each.file)][-1]
            if before is not each.known and each.known.lines and self._is_rotated_log(each.file):
                if _repeats(each.known, before):
                    self._warn(_NEXT_LOG, each.file.name, before.name)
            elif other is not each.known and self._skip_copies and self._identity != "path":
                self._warn(_TWINS if other.digest == each.known.digest else _OVERLAP, each.file.name, other.name)


def _repeats(new: FileRecord, old: FileRecord) -> bool:
    """Return whether the log file `new` repeats most of the first lines of `old`, beyond a shared startup banner."""
    ours, theirs = (re.findall("." * HEAD_DIGITS, each.head or "") for each in (new, old))
    quiet = (new.may_be_banner or old.may_be_banner) and ours[: len(theirs)] == theirs[: len(ours)]
    return not quiet and 2 * len(set(ours) & set(theirs)) > len(theirs)


def _record(survey: Survey, prefix: Prefix | None = None) -> FileRecord:
    file, (end, digest, lines, head) = survey.file, prefix or survey.whole
    state = FileState.STORED if end == survey.whole.end else FileState.PARTIAL
    return FileRecord(
        file.name, file.size, file.modified, file.path, state, digest, end.offset, lines, (), "", head, file.inode
    )
