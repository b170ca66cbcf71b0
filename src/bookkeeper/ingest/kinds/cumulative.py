"""The rule for `fileKind=cumulative`: exports in which each version repeats the rows of the last.

The checkpoint keeps a hash of every row of an export's latest version. The next version has the same path, or else most
of the same rows. Its rows without a stored hash are new, wherever they are in the file; equal rows are counted.

A version that has new rows but lacks stored ones holds a correction. It stops the run, until `changedFiles` says
what to do: `accept` stores its new and corrected rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from hashlib import blake2b
from heapq import nlargest

import google_crc32c
import numpy as np

from ...spark.errors import JobError
from ...streams.formats.buffers import Int64s
from ..files.listing import Listing
from ..parsing.scanning import Scanner
from ..parsing.survey import Survey
from .rule import INGESTED_STATES, UNSETTLED, Delivery, FileRecord, FileState, Rule, partition_of, record_of

COMPARED_EXPORTS = 10
_HASH = np.dtype("<i8")
_NOTHING = np.empty(0, _HASH)
_ACCEPTED = "{} lacks {:,} stored rows, which stay in the stream; its {:,} new or corrected rows are stored"
_SHORTER = "{} lacks {:,} stored rows of {} and has no new one, so nothing is stored"
_CORRECTED = (
    "{} has changed rows that are stored; set changedFiles=accept to store its new and corrected rows, "
    "changedFiles=store to store all its rows, or changedFiles=skip to leave it out"
)
_NOT_COMPARABLE = (
    "{} has changed, and none of its rows shows where the stored version ended; set changedFiles=store to store all "
    "its rows, or changedFiles=skip to leave it out"
)
_UNCOMPARED = (
    "{}: its first {:,} rows count as stored, with any correction; they were stored without fileKind=cumulative"
)


class CumulativeExports(Rule):
    remembered = 10_000

    def __init__(
        self,
        known: Mapping[str, FileRecord],
        listing: Listing,
        scanner: Scanner,
        is_unsettled: Callable[..., bool],
        read_hashes: Callable[[str], bytes],
    ) -> None:
        self._read_hashes = read_hashes
        self._hashes: dict[str, Int64s] = {}  # of the latest versions that this run has read, by name
        self._surveys: dict[str, Survey] = {}  # from which the hashes of earlier versions can be computed again
        super().__init__(known, listing, scanner, is_unsettled)

    def _prepare(self) -> None:
        self._list(hard_links=True, is_final=lambda each: each.state == FileState.STORED and each.rows is not None)
        records = self._checkpoint.items() if self.unrecognised else ()
        self._latest = {key: each for key, each in records if each.state in INGESTED_STATES and each.rows != ""}

    def row_hashes(self, records: Iterable[FileRecord | None]) -> dict[str, bytes]:
        names = {each.rows for each in records if each and each.rows in self._surveys}
        return {
            name: (self._hashes[name] if name in self._hashes else self._read(self._surveys[name])[0]).tobytes()
            for name in filter(None, names)
        }

    def _may_be_continued(self, key: str) -> bool:
        return key in self._latest

    def _decide(self, surveys: Sequence[Survey]) -> None:
        self._last_owner: dict[str, str] = {}  # the delivery of this run that an export's latest record waits for
        for survey in surveys:
            file = survey.file
            ended = survey.complete is not None and survey.complete.end == survey.whole.end
            grown = survey.complete is not None and bool(self._history(file))
            if self._is_busy(survey) or (not ended and self._may_be_unfinished(survey, grown)):
                self._found.skipped[file.name] = UNSETTLED
            elif survey.error is not None:
                raise JobError(survey.error)
            else:
                self._compare(survey)

    def _compare(self, survey: Survey) -> None:
        (rows, lines), name, choice = self._read(survey), survey.file.name, self._scanner.options.changed_files
        key, stored = self._predecessor(survey, rows, lines)
        if stored is None:
            if choice != "store":
                self._leave_corrected(name)
                return
            stored = _NOTHING
        new, lacking = np.flatnonzero(_surplus(rows, stored)), stored[_surplus(stored, rows)]
        if key is not None and len(lacking) and not len(new):  # an earlier version, or one that is being written
            self._warn(_SHORTER, name, len(lacking), self._latest[key].name)
            self._proven.add(name)
            if self._latest[key].name != name:
                self._record_with(self._last_owner.get(key, ""), self._ids[name], record_of(survey)._replace(rows=""))
        elif not len(lacking):
            self._succeed(key, survey, new, rows, rows)
        elif choice == "accept":
            self._warn(_ACCEPTED, name, len(lacking), len(new))
            # A shorter version may be a late one, and then the next has the rows again.
            self._succeed(key, survey, new, rows, np.append(rows, lacking) if len(rows) < len(stored) else rows)
        elif choice == "store":
            self._succeed(key, survey, np.arange(len(rows)), rows, rows)
        else:
            self._leave_corrected(name)

    def _leave_corrected(self, name: str) -> None:
        choice = self._scanner.options.changed_files
        if choice == "skip":
            self._found.changed.append(name)
        else:
            self._stop(_NOT_COMPARABLE if choice == "accept" else _CORRECTED, name)

    def _succeed(self, old_key: str | None, survey: Survey, new: Int64s, rows: Int64s, kept: Int64s) -> None:
        """Store the rows `new` of a version, and make it the latest one, with the row hashes `kept`."""
        name, owner = survey.file.name, self._last_owner.get(old_key or "", "")
        old = self._latest.pop(old_key) if old_key else None
        key = old_key if old_key and old and old.name == name else self._ids[name]
        label = blake2b(repr(name).encode() + kept.tobytes(), digest_size=16).hexdigest()  # a retry adds no file
        known = self._latest[key] = record_of(survey)._replace(rows=label)
        self._hashes[label], self._surveys[label] = kept, survey
        if len(new) or old is None:
            only = None if len(new) == len(rows) else new
            self._deliveries[owner := key] = Delivery(key, known, survey, survey.start, survey.whole.end, only=only)
        else:
            self._proven.add(name)
            self._record_with(owner, key, known)
        self._last_owner[key] = owner
        if old_key and old and old_key != key:
            self._record_with(owner, old_key, old._replace(rows=""))
            self._hashes.pop(old.rows or "", None)  # bounds memory when a run finds many versions

    def _predecessor(self, survey: Survey, rows: Int64s, lines: Int64s) -> tuple[str | None, Int64s | None]:
        """Return the record and the row hashes of the version that a file succeeds. The hashes are None if they are
        unknown, and empty for a new export."""
        file, first = survey.file, (survey.whole.lines or [])[:1]
        if (history := self._history(file)) and history[-1] in self._latest:
            return history[-1], self._stored_rows(self._latest[history[-1]], survey, rows, lines)
        alike = [key for key, each in self._latest.items() if partition_of(each.path) == partition_of(file.path)]

        def likelihood(key: str) -> tuple[bool, int]:
            return list(self._latest[key].lines or ())[:1] == first, self._latest[key].modified

        best: tuple[int, str | None, Int64s] = 0, None, _NOTHING
        for key in nlargest(COMPARED_EXPORTS, reversed(alike), key=likelihood):
            old = self._latest[key]
            if old.rows is not None or old.digest in (survey.whole.digest, *survey.resumes):
                stored = self._stored_rows(old, survey, rows, lines)
                shared = 0 if stored is None else len(rows) - int(_surplus(rows, stored).sum())
                if stored is not None and shared > best[0] and 2 * shared > min(len(rows), len(stored)):
                    best = shared, key, stored
        return best[1:]

    def _stored_rows(self, old: FileRecord, survey: Survey, rows: Int64s, lines: Int64s) -> Int64s | None:
        """Return the row hashes of a stored version. If another rule stored it, they are taken from the next version:
        from the part that equals it, or with `changedFiles=accept` from the part up to its last lines."""
        if old.rows:
            return (
                self._hashes[old.rows]
                if old.rows in self._hashes
                else np.frombuffer(self._read_hashes(old.rows), _HASH)
            )
        if old.digest == survey.whole.digest:
            return rows
        if resume := survey.resumes.get(old.digest):
            return rows if resume.start == survey.whole.end else rows[lines < resume.start.line]
        if self._scanner.options.changed_files != "accept" or not (count := self._rows_up_to_ending(old, survey)):
            return None
        self._warn(_UNCOMPARED, survey.file.name, count)
        return rows[:count]

    def _rows_up_to_ending(self, old: FileRecord, survey: Survey) -> int:
        """Count a file's rows up to the last of the ending lines of `old` that it has exactly once."""
        batches = self._scanner.row_texts(survey.undivided())
        sums = np.fromiter((google_crc32c.value(text) for _, texts in batches for text in texts), np.int64)
        places = (np.flatnonzero(sums == line) for line in reversed((old.lines or ())[1:]))
        # A trailer ends every version, so a match in the last row says nothing.
        return next((int(at[0]) + 1 for at in places if len(at) == 1 and at[0] + 1 < len(sums)), 0)

    def _read(self, survey: Survey) -> tuple[Int64s, Int64s]:
        """Return the hash and the line number of each row of a file."""
        hashes, lines = [_NOTHING], [_NOTHING]
        for numbers, texts in self._scanner.row_texts(survey.undivided()):
            hashes.append(np.frombuffer(b"".join(blake2b(text, digest_size=8).digest() for text in texts), _HASH))
            lines.append(np.asarray(numbers, np.int64))
        return np.concatenate(hashes), np.concatenate(lines)


def _surplus(rows: Int64s, others: Int64s) -> np.typing.NDArray[np.bool_]:
    """Mark the rows that `others` lacks. If it has a row n times, the first n occurrences are not marked."""
    order, others = np.argsort(rows, kind="stable"), np.sort(others)
    ranked = rows[order]
    occurrence = np.arange(len(rows)) - np.searchsorted(ranked, ranked)
    marked = np.empty(len(rows), np.bool_)
    marked[order] = occurrence >= np.searchsorted(others, ranked, "right") - np.searchsorted(others, ranked)
    return marked
