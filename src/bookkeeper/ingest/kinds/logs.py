"""The rule for `fileKind=logs`: files that only grow, and are renamed, copied, truncated or compressed by a rotation.

A file continues a stored one if it starts with all of its bytes, and each stored file is continued by at most one. Any
other file is a new log, never an edit. Content alone is not enough, since logs repeat banners and heartbeats. Nor are
inodes, which are reused and change with each copy. So records are matched in order of certainty:

1. A file with the record's size, time and inode is unchanged, and is not read. One with its content and time
   is the same file too, and so is a rotation that has only been compressed.
2. The newest record of a log takes the oldest file that continues it, because rotation keeps a log's files in order.
3. An older record takes only a file before that one. Any later file is new, even if its content is the same.
4. A record with a fingerprint of its own takes any file that continues it, wherever that has been moved.

A record's file may have been deleted, and a successor may start with the same bytes. `_is_successor` refuses such a
match if birth times or the other files show that. A copy or an archive has no such evidence, so a match that nothing
proves is kept, as the far more common case, and named in the report. A log that starts with all of its rotation
stops the run, unless a fingerprint or `skipCopies` says whether rotation only copies it.

A log's rotations are looked for in its directory and one level below, also outside the source's pattern.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from posixpath import dirname
from typing import Any

from pyarrow import fs

from ...spark.errors import JobError
from ..files.birth import with_birth
from ..files.listing import Listing, SourceFile, modified_ms
from ..files.rotation import IN_TRANSIT, ROTATED, age_key, log_of, name_pattern, uncompressed
from ..parsing.scanning import CHANGED
from ..parsing.survey import HEAD_DIGITS, Survey
from .rule import (
    COPY_STATES,
    INGESTED_STATES,
    STORED_STATES,
    UNSETTLED,
    FileRecord,
    FileState,
    Rule,
    record_of,
    refreshed,
)

FINGERPRINT_BYTES = 1024
"""The length below which equal content may be a coincidence. Filebeat's fingerprint has the same default."""

_GONE = (
    "{} was rotated or truncated, and its earlier file was not found, so lines written to it since the last run are "
    "missing; keep more rotations, run more often, or add their directory to the source"
)
_MAYBE_COPY = (
    "{} starts with all of {}, so it may be the next log or the same one; set skipCopies=true if rotation only copies "
    "the log, or skipCopies=false if it truncates or renames it"
)
_MAYBE_NEXT = (
    "{} starts with all {:,} bytes stored from {}, and counts as that file; if rotation had deleted that one, these "
    "bytes are new and were not stored, so keep more rotations. If it was only moved, nothing is missing"
)
_COPY = "it is a copy of {}"
_FOREIGN = "it is named like a rotation of {}, but does not come from it; add it to the source to store it"


class Logs(Rule):
    remembered = 10_000
    _expects_growth = True

    def _prepare(self) -> None:
        records = self._checkpoint
        self._known = {key: each for key, each in records.items() if each.state in INGESTED_STATES}
        self._copies = {(each.digest, each.modified): each for each in records.values() if each.state in COPY_STATES}
        self._heads = Counter(each.head for each in self._known.values())
        self._source = _LogFiles(self._listing, records.values())
        self._found.notes |= self._source.notes
        self._log_of, self._matched = self._source.log_of, dict[str, str]()  # the record of each file, by its name
        self.files = sorted((each for each in self._source.files.values() if each.size), key=self._source.order)
        self._by_log: dict[str, list[str]] = defaultdict(list)  # the records whose files existed, oldest first
        present = [key for key, each in self._known.items() if each.state in STORED_STATES]
        for key in sorted(present, key=lambda key: self._age(self._known[key])):
            self._by_log[self._log_of(self._known[key].name)].append(key)
        versions = {_version(self._known[key]): key for key in present if self._known[key].state == FileState.STORED}
        copies = {_version(each): each for each in self._copies.values() if self._stays_a_copy(each)}
        self.unrecognised = []
        self._moved: set[str] = set()  # the live logs that are new files, but start with a copy of themselves
        self._unproven: dict[str, tuple[FileRecord, SourceFile]] = {}  # by key, the matches that may be coincidences
        for file in self.files:
            twin = self._source.files.get(uncompressed(file.name), file)
            if (key := versions.pop(_version(file), "")) and self._known[key].digest:
                self._claim(key, file)
            elif copy := copies.get(_version(file)):
                self._found.skipped[file.name] = _COPY.format(copy.original)
            elif twin is not file and twin.modified == file.modified:
                self._found.skipped[file.name] = f"it is being compressed from {twin.name}"
            else:
                self.unrecognised.append(with_birth(file))

    def lengths(self, file: SourceFile) -> list[int]:
        return [self._known[key].length for key in self._by_log.get(self._log_of(file.name), ())]

    def may_clean(self, file: SourceFile, known: FileRecord) -> bool:
        """Allow only settled files of the source that a rotation has evidently closed."""
        log = self._source.files.get(self._log_of(file.name))
        succeeded = log is not None and log.name != file.name and log.size > 0 and log.modified >= file.modified
        closed = uncompressed(file.name) != file.name or (succeeded and _is_rotated(file.name, known))
        return closed and file.name in self._source.selected and not self._is_unsettled(file, True)

    def _may_be_continued(self, key: str) -> bool:
        return key not in self._claimed

    def _decide(self, surveys: Sequence[Survey]) -> None:
        if surveys or any(key not in self._claimed for keys in self._by_log.values() for key in keys):
            self._source.check_unmoved(_LogFiles(self._listing.again(), self._checkpoint.values()))
        self._surveys = {each.file.name: each for each in surveys}
        self._surveys_by_log: dict[str, list[Survey]] = defaultdict(list)
        for each in surveys:
            self._surveys_by_log[self._log_of(each.file.name)].append(each)
        self._empty: dict[str, list[SourceFile]] = defaultdict(list)
        for file in (each for each in self._source.files.values() if not each.size):
            self._empty[self._log_of(file.name)].append(file)
        self._free = {each.file.name: each for each in surveys if not self._is_being_compressed(each)}
        waiting = self._hold_back_unreadable()
        for log, some in self._surveys_by_log.items():
            for key in (key for key in self._by_log.get(log, ()) if self._known[key].name != log):
                self._take(key, some, self._is_same_rotation)
        copies = [self._free.pop(name) for name, each in list(self._free.items()) if self._skip_if_copy(each)]
        self._match_unchanged()
        for log in self._by_log.keys() - waiting:
            self._match_in_order(log)
        self._match_anywhere()
        for key, (old, file) in self._unproven.items():
            if not self._cannot_be_deleted(key, file):
                self._warn(_MAYBE_NEXT, file.name, old.length, old.name)
        newest = {self._log_of(file.name): file.name for file in self.files}
        for survey in (each for each in surveys if each.file.name not in self._found.skipped):
            name, known = survey.file.name, self._known.get(self._matched.get(survey.file.name, ""))
            self._deliver(survey, closed=newest[self._log_of(name)] != name and _is_rotated(name, known))
        for survey in copies:
            self._record_copy(survey)
        for log in self._by_log.keys() & self._source.logs - waiting:
            self._note_missing(log)

    def _age(self, file: SourceFile | FileRecord) -> tuple[Any, ...]:
        return age_key(file.name, file.modified, self._log_of(file.name))

    def _claim(self, key: str, file: SourceFile) -> None:
        """Match a record to a file, and checkpoint the rename of an unchanged one."""
        old = self._known[key]
        self._claimed.add(key)
        self._matched[file.name] = key
        if old.name != file.name:
            self._known[key] = old = old._replace(name=file.name, path=file.path, original=old.original or old.name)
            if _version(old) == _version(file):
                self._found.notes[key] = old

    def _take(self, key: str, surveys: Iterable[Survey], allowed: Callable[[FileRecord, SourceFile], bool]) -> None:
        """Match a free record to the first of these files that is free, continues it, and is `allowed`."""
        old = self._known[key]
        for survey in surveys if key not in self._claimed else ():
            continues = old.digest == survey.whole.digest or old.digest in survey.resumes
            if continues and survey.file.name in self._free and allowed(old, survey.file):
                if not self._is_proven(old, survey.file):
                    if self._is_successor(key, survey.file):
                        continue
                    self._unproven[key] = old, survey.file
                self._claim(key, self._free.pop(survey.file.name).file)
                return

    def _is_proven(self, old: FileRecord, file: SourceFile) -> bool:
        """Return whether a file that starts with all of `old` cannot be a later log with the same beginning."""
        log = self._log_of(old.name)
        if file.modified <= old.modified or (file.path == old.path and file.name != old.name):
            return True  # it has not been written to since, or the whole source was moved
        if (file.name != log and _is_same_file(old, file)) or (file.name == old.name and file.name in self._moved):
            return True
        reused = file.name != log and self._source.follows(log)  # the next rotation may get its name and inode
        if file.name == old.name and not (reused or _is_replaced(old, file) or self._rotations_between(old, file)):
            return True  # it has grown in place
        if not self._has_fingerprint(old):
            return False
        # Even a fingerprint may be a long banner, unless another file of the log starts differently.
        heads = [self._known[key].head for key in self._by_log.get(log, ())]
        heads += [each.whole.head for each in self._surveys_by_log.get(log, ())]
        return any(head and not head.startswith((old.head or "")[: len(head)]) for head in heads)

    def _is_successor(self, key: str, file: SourceFile) -> bool:
        """Return whether there is evidence that a record's file is gone, and that `file` was started after it."""
        old, log = self._known[key], self._log_of(self._known[key].name)
        replaced = bool(old.born and file.born) and _is_replaced(old, file)
        rewritten = old.state in STORED_STATES and self._has_fingerprint(old)  # as by rsync without -t
        if file.name == old.name == log and old.state in STORED_STATES and _is_long_and_varied(old):
            rewritten = rewritten or self._scanner.options.flag("skipCopies", False)
        if replaced and file.name in (log, log + IN_TRANSIT) and not rewritten:
            return True
        sibling = file.name == old.name != log and not _is_rotated(old.name, old) and not _is_replaced(old, file)
        if sibling or self._cannot_be_deleted(key, file):
            return False
        if replaced and uncompressed(file.name) == file.name and self._is_renamed(old):
            return True
        # Rotation keeps files in order, so a record cannot pass over a new file. Only a name shows that it is one.
        known = (self._known[each] for each in self._by_log.get(log, ()))
        patterns = {name_pattern(each.name) for each in known if each.original} | {name_pattern(file.name)}
        passed = (name for name in self._rotations_between(old, file) if self._is_new(name, key))
        return any(_is_rotated(name, None) or name_pattern(name) in patterns for name in passed)

    def _is_new(self, name: str, key: str) -> bool:
        """Return whether a file has no record, and cannot continue any but `key`."""
        keys = (each for each in self._by_log.get(self._log_of(name), ()) if each != key and each not in self._claimed)
        survey = self._surveys.get(name)
        digests = {survey.whole.digest, *survey.resumes} if survey else set()
        return name not in self._matched and digests.isdisjoint(self._known[each].digest for each in keys)

    def _cannot_be_deleted(self, key: str, file: SourceFile) -> bool:
        """Return whether rotation cannot have deleted a record's file: an older one certainly exists, and it deletes
        the oldest first, or `file` is its archive and the live log is certainly the same."""
        log = self._log_of(self._checkpoint[key].name)
        keys, live = self._by_log.get(log, []), self._matched.get(log)
        witnesses = keys[: keys.index(key)] if key in keys else []
        archived = uncompressed(file.name) == self._checkpoint[key].name != file.name
        witnesses += [live] if live and archived and self._checkpoint[live].name == log else []
        return any(each in self._claimed and each not in self._unproven for each in witnesses)

    def _is_renamed(self, old: FileRecord) -> bool:
        """Return whether a log is rotated by renaming, so that its file would have kept its birth time.

        Its newest rotation shows that: a copy gets its name before its last write, and a renamed log after it.
        """
        log = self._log_of(old.name)
        live, files = self._source.files.get(log), self._source.files.values()
        if old.name != log or log + IN_TRANSIT in self._source.files:
            return False
        if live is not None and _is_same_file(old, with_birth(live)):
            return False
        rotations = [each for each in files if each is not live and self._log_of(each.name) == log]
        newest = with_birth(max(rotations, key=self._age)) if rotations else None
        return newest is not None and 0 < newest.born <= newest.modified < newest.changed

    def _rotations_between(self, old: FileRecord, file: SourceFile) -> list[str]:
        """Return the files of a log that were written after `old` and before `file`, and have no proven record."""
        log = self._log_of(old.name)
        found = [
            each.file
            for each in self._surveys_by_log.get(log, ())
            if (each.file.name in self._free or self._matched.get(each.file.name) in self._unproven)
            and (each.whole.end.offset or file.name == log)  # an empty log may precede its predecessor's last write
        ]
        found += self._empty[log] if file.name == log else []
        return [each.name for each in found if old.modified < each.modified and self._age(each) < self._age(file)]

    def _is_being_compressed(self, survey: Survey) -> bool:
        name, plain = survey.file.name, uncompressed(survey.file.name)
        if plain == name or plain not in self._source.files:
            return False
        known = self._known.get(self._matched.get(plain, ""))
        digest = known.digest if known else self._surveys[plain].whole.digest if plain in self._surveys else None
        if survey.error or digest == survey.whole.digest:
            self._found.skipped[name] = f"it is being compressed from {plain}"
        return name in self._found.skipped

    def _hold_back_unreadable(self) -> set[str]:
        """Leave out all files of each log that has an unreadable one, as it may continue any record. Return the logs.
        Raises `JobError` if that file has settled."""
        waiting: dict[str, str] = {}
        for survey in self._free.values():
            if survey.error and not self._is_busy(survey):
                raise JobError(survey.error)
            waiting |= {self._log_of(survey.file.name): survey.file.name} if survey.error else {}
        for name in [name for name in self._free if self._log_of(name) in waiting]:
            cause = waiting[self._log_of(self._free.pop(name).file.name)]
            self._found.skipped[name] = UNSETTLED if cause == name else f"it waits for {cause}"
        return set(waiting)

    def _match_unchanged(self) -> None:
        """Match the records whose content has kept its time, as with gzip, or its path in a source that was moved."""
        equal: dict[str, list[Survey]] = defaultdict(list)
        for survey in self._free.values():
            equal[survey.whole.digest].append(survey)
        for key in [key for key, old in reversed(self._known.items()) if old.digest in equal]:
            self._take(key, equal[self._known[key].digest], lambda old, file: file.modified == old.modified)
        by_path = {each.file.path: each for each in self._free.values()}
        for key in (key for keys in self._by_log.values() for key in keys if self._known[key].path in by_path):
            self._take(key, [by_path[self._known[key].path]], lambda old, file: file.name != old.name)

    def _match_in_order(self, log: str) -> None:
        keys = self._by_log[log]
        if self._claimed.issuperset(keys):
            return
        surveys = self._surveys_by_log[log]
        self._take(keys[-1], surveys, self._can_become)
        if (newest := next((each for each in self.files if self._matched.get(each.name) == keys[-1]), None)) is None:
            return
        for key in reversed(keys[:-1]):
            self._take(key, reversed(surveys), lambda *pair: self._can_precede(newest, *pair))

    def _can_precede(self, newest: SourceFile, old: FileRecord, file: SourceFile) -> bool:
        return self._age(file) < self._age(newest) and (not file.born or self._can_become(old, file))

    def _is_same_rotation(self, old: FileRecord, file: SourceFile) -> bool:
        """Return whether a file is the rotation `old` after more writes, or after its compression or its move."""
        if _is_same_file(old, file):
            return True
        if old.name.endswith(IN_TRANSIT):
            return file.name != self._log_of(old.name) and self._can_become(old, file)
        if uncompressed(old.name) != old.name:
            return False
        if uncompressed(file.name) != file.name:  # logrotate gives an archive an earlier time, and Log4j a later one
            equal = uncompressed(file.name) == old.name and self._surveys[file.name].whole.digest == old.digest
            return equal or file.modified <= old.modified
        # The next rotation can have both the name and the inode of a deleted one.
        reused = _is_rotated(old.name, old) and self._source.follows(self._log_of(old.name))
        return (file.name, file.inode) == (old.name, old.inode) and not (reused or _is_replaced(old, file))

    def _can_become(self, old: FileRecord, file: SourceFile) -> bool:
        """Return whether writes and rotations can have turned a stored file into `file`."""
        log, plain = self._log_of(old.name), uncompressed(old.name) == old.name
        compressed = plain and uncompressed(file.name) != file.name
        later = compressed or file.modified >= old.modified  # logrotate dates an archive before the rotation's start
        if old.name in (log, log + IN_TRANSIT):
            return later or (file.name == old.name and file.inode == old.inode)
        if file.name == log or not later:
            return False
        # Its writer may have gone on until it reopened the log, or may never use the log's own name.
        unrotated = file.name == old.name and not self._source.follows(log)
        same = file.inode == old.inode and not _is_replaced(old, file)
        return compressed or not file.inode or (plain and (unrotated or same or _is_mirrored(file)))

    def _match_anywhere(self) -> None:
        """Match the records whose files have names or times that say nothing about them."""
        continuing: dict[str, list[Survey]] = defaultdict(list)
        for survey in self._free.values():
            for digest in {survey.whole.digest, *survey.resumes}:
                continuing[digest].append(survey)

        def allowed(old: FileRecord, file: SourceFile) -> bool:
            live = old.state in STORED_STATES and old.name == self._log_of(old.name)
            renamed = live and file.inode == old.inode and not _is_replaced(old, file)
            renamed = renamed and self._log_of(file.name) != old.name
            return renamed or self._has_fingerprint(old)

        for key in [key for key, old in reversed(self._known.items()) if old.digest in continuing]:
            self._take(key, continuing[self._known[key].digest], allowed)

    def _has_fingerprint(self, known: FileRecord) -> bool:
        """Return whether no other log can have a file's content by chance: it is long and varied, and at most one
        stored file starts with its first lines."""
        return _is_long_and_varied(known) and self._heads[known.head] <= 1

    def _stays_a_copy(self, copy: FileRecord) -> bool:
        """Return whether a log that starts with all of `copy` cannot have been truncated and filled again."""
        return self._scanner.options.flag("skipCopies", self._has_fingerprint(copy))

    def _skip_if_copy(self, survey: Survey) -> bool:
        """Leave out a rotation that is the beginning of its log, because the log has not been truncated, or not yet."""
        file, log = survey.file, self._log_of(survey.file.name)
        live = self._source.files.get(log + IN_TRANSIT) or self._source.files.get(log)
        if live is None or file.name in (log, live.name) or not survey.whole.end.offset:
            return False
        live, now = with_birth(live), self._known.get(self._matched.get(live.name, ""))
        now = record_of(self._surveys[live.name]) if live.name in self._surveys else now
        last = self._known[self._by_log[log][-1]] if self._by_log.get(log) else None
        if now is None or not (now.head or "").startswith(survey.whole.head):
            return False
        if (last and last.name == log == live.name and _is_another(last, live)) or _is_born_after(live, file, last):
            return self._skip_if_moved_copy(survey, live)
        if not self._scanner.starts_with(live, file):
            self._heads[survey.whole.head] += 2  # two files start with these lines and then differ
            return False
        untouched = live.modified < file.modified and uncompressed(file.name) == file.name and ROTATED.search(file.name)
        refilled = live.modified > file.modified and now.length == survey.whole.end.offset
        if untouched or (not refilled and self._stays_a_copy(record_of(survey))):
            self._found.skipped[file.name] = _COPY.format(live.name)
            return True
        if not refilled and self._has_fingerprint(record_of(survey)) and self._is_unsettled(file, True):
            self._found.skipped[file.name] = UNSETTLED  # copytruncate may be about to truncate the log
            return True
        recent = last is not None and file.modified >= last.modified
        if recent and not refilled and live.name == log and self._scanner.options.skip_copies is None:
            self._stop(_MAYBE_COPY, live.name, file.name)
        return False

    def _skip_if_moved_copy(self, survey: Survey, live: SourceFile) -> bool:
        """Leave out a copy although its log is a newer file, as after a move to another disk. The next log with the
        same banner looks no different, so only the checkpoint or `skipCopies` can show that it is a copy."""
        file, copy, options = survey.file, record_of(survey), self._scanner.options
        renamed = 0 < file.born < live.born and not _is_mirrored(file) and not _is_mirrored(live)
        if renamed or not (_is_long_and_varied(copy) and self._scanner.starts_with(live, file)):
            return False
        if options.flag("skipCopies", (copy.digest, file.modified) in self._copies and self._has_fingerprint(copy)):
            self._moved.add(live.name)
            self._found.skipped[file.name] = _COPY.format(live.name)
            return True
        if options.skip_copies is None:
            self._stop(_MAYBE_COPY, live.name, file.name)
        return False

    def _record_copy(self, survey: Survey) -> None:
        """Checkpoint a copy if all its rows are stored, so that it is still known once its log is truncated."""
        log = self._log_of(survey.file.name)
        name = log + IN_TRANSIT if log + IN_TRANSIT in self._source.files else log
        key, copy = self._matched.get(name) or self._ids[name], _copy_record(survey, log)
        stored = self._deliveries[key].known if key in self._deliveries else self._known.get(key)
        undecided = survey.active or self._found.skipped[survey.file.name] == UNSETTLED
        if stored and copy.length <= stored.length and not undecided:
            self._record_with(key, _copy_key(copy), copy)

    def _deliver(self, survey: Survey, *, closed: bool) -> None:
        file, log = survey.file, self._log_of(survey.file.name)
        if key := self._matched.get(file.name):
            old = self._known[key]
            if old.digest == survey.whole.digest:
                self._found.notes[key] = refreshed(old, survey)
            elif (known := self._deliver_rest(key, old, survey, closed=closed)) and key in self._deliveries:
                self._deliveries[key] = replace(self._deliveries[key], known=known._replace(original=old.original))
        elif (survey.whole.digest, file.modified) in self._copies:
            self._found.skipped[file.name] = _COPY.format(log)
            copy = _copy_record(survey, log)
            self._found.notes[_copy_key(copy)] = copy
        elif file.name in self._source.selected or self._is_rotation(file):
            self._deliver_whole(survey, closed=closed)
        else:
            self._found.skipped[file.name] = _FOREIGN.format(log)

    def _is_rotation(self, file: SourceFile) -> bool:
        """Return whether an unknown file outside the source is a log that was rotated between two runs. It must be
        named like the proven rotations of that log; without any, the log must have started again."""
        log = self._log_of(file.name)
        names = (self._known[key].name for key in self._by_log.get(log, ()))
        patterns = {name_pattern(name) for name in names if name not in (log, log + IN_TRANSIT)}
        expected = name_pattern(file.name) in patterns or uncompressed(file.name) in (log, log + IN_TRANSIT)
        return expected or (log not in self._matched and (not patterns or bool(ROTATED.search(file.name))))

    def _note_missing(self, log: str) -> None:
        """Note the stored files that no longer exist, so that a later file with equal content is not taken for one."""
        copied = [each.head or "" for each in self._copies.values() if each.original == log]
        for key in (key for key in self._by_log[log] if key not in self._claimed):
            old = self._known[key]
            self._found.notes[key] = old._replace(state=FileState.REMOVED)
            live = old.name == log and key == self._by_log[log][-1]
            if live and old.lines != [] and not any((old.head or "").startswith(head) for head in copied):
                self._warn(_GONE, log)
            repeated = live and log in self._free and old.digest in self._free[log].resumes
            if repeated and _is_long_and_varied(old) and self._scanner.options.skip_copies is None:
                self._stop(_MAYBE_COPY, log, "its earlier file")


class _LogFiles:
    """The files of the logs that a source selects: those in the listing, and their rotations outside it."""

    def __init__(self, listing: Listing, records: Iterable[FileRecord]) -> None:
        self._listing, self._cache = listing, dict[str, str]()
        known = [each for each in records if each.state in (*STORED_STATES, FileState.FOLLOWED)]
        followed = {each.name: each for each in known if each.state == FileState.FOLLOWED}
        listed = listing.without_links(hard=True) + [file for file in listing.uploads if file.name.endswith(IN_TRANSIT)]
        self.files = {file.name: file for file in map(listing.resolved, listed)}
        self.selected = {file.name for file in listed if not file.target and file not in listing.uploads}
        self._names = {*self.files, *followed, *(each.name for each in known)}
        self.notes: dict[str, FileRecord | None] = {}
        """The changes to the records of followed logs."""
        self.logs = set(map(self.log_of, self.files))
        """The logs of which all files are in `files`, as far as they exist."""
        self._stored = {each.name: each for each in known if each.state != FileState.FOLLOWED}
        self._beside: dict[str, dict[str, list[tuple[str, fs.FileInfo]]]] = {}
        links = {listing.resolved(file).name: file.name for file in listed if file.target}
        for file in self.files.values():
            if (name := file.name.removesuffix(IN_TRANSIT)) == self.log_of(file.name) and name not in followed:
                followed[name] = self._start_following(replace(file, name=name), links.get(name, ""))
                self.notes[f"log {name}"] = followed[name]
        for log in followed.values():
            exists = any(name == log.name for name, _ in self._found_beside(log.name))
            if log.name in self.files or not exists or log.original in links.values():  # else the source excludes it
                self._add_rotations(log)
        self._newest = {
            self.log_of(file.name): file.modified for file in sorted(self.files.values(), key=lambda at: at.modified)
        }

    def log_of(self, name: str) -> str:
        if name not in self._cache:
            self._cache[name] = log_of(name, self._names)
        return self._cache[name]

    def follows(self, log: str) -> bool:
        """Return whether a file has ever had the name `log`, which is otherwise only the stem of numbered files."""
        return log in self._names

    def order(self, file: SourceFile) -> tuple[Any, ...]:
        """Return a key that sorts files from oldest to newest, and each live log after its rotations."""
        log = self.log_of(file.name)
        live = file.name in (log, log + IN_TRANSIT)
        return self._newest[log] if live else file.modified, age_key(file.name, file.modified, log)

    def check_unmoved(self, later: _LogFiles) -> None:
        """Raise `JobError` if a rotation has happened between two listings, since the files read may be other ones."""
        for name, file in self.files.items():
            if (now := later.files.get(name)) is None or now.inode != file.inode or now.size < file.size:
                raise JobError(f"{name} {CHANGED}")
        for name in later.files.keys() - self.files.keys():
            if later.log_of(name) in self.logs - {name}:
                raise JobError(f"{name} {CHANGED}")

    def _found_beside(self, log: str) -> list[tuple[str, fs.FileInfo]]:
        """Return the files in and below a log's directory that are named after it."""
        if (directory := dirname(log)) not in self._beside:
            found = self._listing.beside(log, below=True)
            groups = self._beside[directory] = defaultdict[str, list[tuple[str, fs.FileInfo]]](list)
            nested = {name for name in found if dirname(name) != directory}  # such a log owns the rotations beside it
            names = self._names | nested
            for name, info in found.items():
                if name not in self._names and log_of(name, self._names) != log_of(name, names):
                    continue
                groups[self.log_of(name)].append((name, info))
        return self._beside[directory].get(log, [])

    def _start_following(self, file: SourceFile, link: str) -> FileRecord:
        """Return the record of a new log. The rotations that it already has outside the source will not be read."""
        times = [modified_ms(info) + 1 for name, info in self._found_beside(file.name) if name not in self.files]
        since = min([max(times, default=0), *([old.modified] if (old := self._stored.get(file.name)) else [])])
        return FileRecord(
            file.name, None, since, file.path, FileState.FOLLOWED, original=link, partition=file.partition
        )

    def _add_rotations(self, log: FileRecord) -> None:
        self.logs.add(log.name)
        partition = tuple((str(name), value) for name, value in log.partition)
        found = self._found_beside(log.name)
        for name, info in found:
            if name not in self.files and (modified_ms(info) >= log.modified or name == log.name + IN_TRANSIT):
                self.files[name] = self._listing.unselected(info, partition)
        old, now = self._stored.get(log.name), self.files.get(log.name)
        if old and old.inode and (now is None or now.inode != old.inode):  # it may have any name now
            for name, info in self._listing.beside(log.name).items():
                if name not in self.files and info.size >= (old.size or 0) and modified_ms(info) >= old.modified:
                    file = self._listing.unselected(info, partition)
                    self.files |= {name: file} if file.inode == old.inode else {}
        if not found and old is None:
            self.notes[f"log {log.name}"] = None


def _is_rotated(name: str, known: FileRecord | None) -> bool:
    """Return whether a file was renamed by a rotation. `app-2.log` may also be another live log beside `app.log`."""
    return uncompressed(name) != name or bool(ROTATED.search(name) or (known and known.original))


def _is_long_and_varied(known: FileRecord) -> bool:
    """Return whether a file is not short, and most of its first lines differ, as timestamps make them."""
    lines = re.findall("." * HEAD_DIGITS, known.head or "")
    return known.length >= FINGERPRINT_BYTES and len(lines) > 1 and 2 * len(set(lines)) > len(lines)


def _is_same_file(old: FileRecord, file: SourceFile) -> bool:
    return bool(old.born) and (old.inode, old.born) == (file.inode, file.born)


def _is_another(old: FileRecord, file: SourceFile) -> bool:
    """Return whether a file is not the one that was read as `old`. Some network file systems renumber their inodes."""
    return old.born != file.born if old.born and file.born else old.inode != file.inode


def _is_mirrored(file: SourceFile | FileRecord) -> bool:
    """Return whether a file was copied with its time, as by `rsync -t`, which replaces it whenever it has grown."""
    return file.born > file.modified


def _is_born_after(live: SourceFile, rotation: SourceFile, last: FileRecord | None) -> bool:
    """Return whether birth times show that a log was created after a rotation. `last` is the log's newest record."""
    if _is_mirrored(live) or (last is not None and _is_same_file(last, live) and _is_mirrored(last)):
        return False
    if uncompressed(rotation.name) == rotation.name:
        return 0 < rotation.born < live.born
    return 0 < rotation.born <= live.born or rotation.modified < live.born


def _is_replaced(old: FileRecord, file: SourceFile) -> bool:
    return bool(old.inode) and _is_another(old, file) and not _is_mirrored(file)


def _copy_record(survey: Survey, log: str) -> FileRecord:
    return record_of(survey)._replace(state=FileState.FRAGMENT, original=log)


def _copy_key(copy: FileRecord) -> str:
    return f"copy {copy.digest} {copy.modified} {copy.inode}"


def _version(file: SourceFile | FileRecord) -> tuple[object, ...]:
    """Return what identifies a file's content without reading it. With inodes, a rename does not change it."""
    return file.size, file.modified, file.inode or file.name
