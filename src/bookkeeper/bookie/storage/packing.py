"""The hot loops that encode and parse entries for journal writes, flushes, log scans and batch reads.

Loops compiled with mypyc never release the GIL, so callers pass at most a chunk of entries at a time.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, final

from librt.strings import BytesWriter, read_i32_be, read_i64_be, write_i64_be
from mypy_extensions import i64

SIZE_PREFIX: Final = 4
"""The length in bytes of the size field that precedes the entry in a record."""

JOIN_BELOW: Final = 4096
"""A batch of entries whose average size in bytes is below this is copied into one buffer, which is cheaper to write."""

CHUNK: Final = 2048
"""The number of entries that a worker thread handles (in about 1 ms) before it yields the GIL with `Runtime.give_way`.

Each yield costs up to 30 µs and a thread switch. Chunks of 512 would make that a tenth of the bookie's cost per entry.
"""

INDEX_CHUNK = 1024
"""The number of entries per write batch of the location index. Writing a batch holds the GIL for 0.5 to 1 ms."""

READ_CHUNK = 512
"""How many entries a batch read fetches from a write cache at a time. Limits the waste if the response fills up."""

HEAD_SIZE: Final = 20
"""The bytes of a record's size, ledger id and entry id."""

SECTOR: Final = 512

FILLER_TAG: Final = 0x484F4C45
"""The upper half of a filler's entry id. The lower half is the number of records that it covers."""

_PREFIXES: Final = [size.to_bytes(SIZE_PREFIX, "big") for size in range(JOIN_BELOW)]


def big_endian(values: array[int]) -> bytes:
    """Return the array's bytes in big-endian order. The array may be byte-swapped in place, so do not reuse it."""
    if sys.byteorder == "little":
        values.byteswap()
    return values.tobytes()


def encode_records(entries: list[bytes]) -> list[bytes]:
    """Return buffers that hold each entry after its int32 size, the format of journals, entry logs and batch reads.

    Small entries are joined into one buffer. Large entries are not copied.
    """
    pieces: list[bytes] = []
    total = 0
    for entry in entries:
        size = len(entry)
        pieces.append(_PREFIXES[size] if size < JOIN_BELOW else size.to_bytes(SIZE_PREFIX, "big"))
        pieces.append(entry)
        total += size
    return [b"".join(pieces)] if total < JOIN_BELOW * len(entries) else pieces


def fit(entries: list[bytes], limit: int, overhead: int, at_least: int) -> tuple[int, int]:
    """Return (count, total bytes) of the leading entries that fit in `limit` bytes.

    Each entry takes `overhead` extra bytes. The first `at_least` entries are included even if they exceed the limit.
    """
    count = used = 0
    for entry in entries:
        size = len(entry) + overhead
        if used + size > limit and count >= at_least:
            break
        used += size
        count += 1
    return count, used


def stripe_rows(ids: Sequence[int], start: int, steps: list[int], max_count: int) -> list[int]:
    """Return the positions in the ascending `ids` of a stripe's entries, from position `start` up to the first entry
    that is missing. `steps` is `Stripe.steps`."""
    rows: list[int] = []
    wanted = ids[start]
    for row in range(start, len(ids)):
        entry_id = ids[row]
        if entry_id > wanted or len(rows) == max_count:
            break
        if entry_id == wanted:
            rows.append(row)
            wanted += steps[wanted % len(steps)]
    return rows


def records_at(raw: bytes, offsets: Sequence[int], rows: list[int]) -> list[bytes]:
    return [raw[offsets[row] : offsets[row + 1]] for row in rows]


def irregular_rows(ids: Sequence[int]) -> list[int]:
    """Return the positions of the ids that follow a gap, unless that gap equals the previous one and more ids follow.

    Striping leaves equal gaps, whereas a damaged id causes a different gap or ends the ascending sequence.
    """
    rows: list[int] = []
    previous, usual, last = ids[0], 1, len(ids) - 1
    for row, entry_id in enumerate(ids):
        step, previous = entry_id - previous, entry_id
        if step > 1 and (step != usual or row == last):
            rows.append(row)
            usual = step
    return rows


def locate(ledger_ids: list[int], entries: list[bytes], start: int, ledger_sizes: dict[int, int]) -> list[int]:
    """Return the location that each entry will have when appended to an entry log at location `start`. Also adds the
    bytes used to each ledger's total in `ledger_sizes`."""
    assert len(ledger_ids) == len(entries)
    locations: list[int] = []
    position = counted = start
    for row, ledger_id in enumerate(ledger_ids):
        locations.append(position + SIZE_PREFIX)
        position += SIZE_PREFIX + len(entries[row])
        if row + 1 == len(entries) or ledger_ids[row + 1] != ledger_id:
            ledger_sizes[ledger_id] = ledger_sizes.get(ledger_id, 0) + position - counted
            counted = position
    return locations


def end_of_nearby(locations: list[int], start: int, max_gap: int, max_bytes: int) -> int:
    """Return the end of the locations from position `start` on that one read should cover: at most `READ_CHUNK`, which
    ascend in steps of up to `max_gap` and within `max_bytes`."""
    end, last = start + 1, min(len(locations), start + READ_CHUNK)
    limit = locations[start] + max_bytes
    while end < last and 0 < locations[end] - locations[end - 1] <= max_gap and locations[end] <= limit:
        end += 1
    return end


def cut(data: bytes, width: int) -> list[bytes]:
    return [data[index * width : (index + 1) * width] for index in range(len(data) // width)]


def longs(values: Iterable[int]) -> list[bytes]:
    """Encode each value as a big-endian int64."""
    return cut(big_endian(array("q", values)), 8)


def pairs(firsts: Sequence[int], seconds: Sequence[int]) -> bytes:
    """Encode each (first, second) pair as two big-endian int64, all in one buffer."""
    assert len(firsts) == len(seconds)
    out = BytesWriter()
    for first, second in zip(firsts, seconds):  # noqa: B905 - mypyc inlines zip only without `strict`
        write_i64_be(out, first)
        write_i64_be(out, second)
    return out.getvalue()


def set_slots(page: bytes, first: i64, ids: list[int], values: list[int]) -> tuple[bytes, int]:
    """Store `values` in the slots `ids` of an index page. The page is an array of int64 slots starting at id `first`.

    Returns (the new page, the number of written slots that were 0 before).
    """
    out = BytesWriter()
    start = done = (ids[0] - first) * 8
    empty = 0
    for row, slot_id in enumerate(ids):
        offset = (slot_id - first) * 8
        while done < offset:
            write_i64_be(out, read_i64_be(page, done))
            done += 8
        if read_i64_be(page, offset) == 0:
            empty += 1
        write_i64_be(out, values[row])
        done += 8
    return b"".join([page[:start], out.getvalue(), page[done:]]), empty


def split_runs(keys: bytes, locations: list[int]) -> list[tuple[int, list[int], list[int]]]:
    """Group consecutive (ledger id, entry id) keys by ledger, as (ledger id, entry ids, locations) tuples."""
    runs: list[tuple[int, list[int], list[int]]] = []
    start = 0
    entry_ids: list[int] = []
    for row in range(len(locations)):
        ledger_id = read_i64_be(keys, 16 * row)
        entry_ids.append(read_i64_be(keys, 16 * row + 8))
        if row + 1 == len(locations) or read_i64_be(keys, 16 * row + 16) != ledger_id:
            runs.append((ledger_id, entry_ids, locations[start : row + 1]))
            start, entry_ids = row + 1, []
    return runs


def decode_longs(values: list[bytes | None]) -> list[int] | None:
    """Decode big-endian int64 values, with 0 for None. Returns None if a value is not 8 bytes long."""
    decoded: list[int] = []
    for value in values:
        if value is None:
            decoded.append(0)
        elif len(value) == 8:
            decoded.append(read_i64_be(value, 0))
        else:
            return None
    return decoded


def decode_places(items: list[tuple[bytes, bytes]]) -> tuple[list[int], list[int]] | None:
    """Decode index records into entry ids and locations. Returns None if one has the wrong size."""
    entry_ids: list[int] = []
    locations: list[int] = []
    for key, value in items:
        if len(key) != 16 or len(value) != 8:
            return None
        entry_ids.append(read_i64_be(key, 8))
        locations.append(read_i64_be(value, 0))
    return entry_ids, locations


def encode_moves(moves: list[tuple[int, int, int, int]]) -> tuple[list[bytes], list[bytes]]:
    """Encode (ledger id, entry id, old location, new location) as the index's keys and new values."""
    keys, values = BytesWriter(), BytesWriter()
    for ledger_id, entry_id, _, location in moves:
        write_i64_be(keys, ledger_id)
        write_i64_be(keys, entry_id)
        write_i64_be(values, location)
    return cut(keys.getvalue(), 16), cut(values.getvalue(), 8)


@final
class RecordColumns:
    """A batch of entry log records, with one list per field, and without the entries' bytes."""

    def __init__(self) -> None:
        self.ledger_ids: list[int] = []
        self.entry_ids: list[int] = []
        self.locations: list[int] = []
        self.sizes: list[int] = []  # without the size word
        self.skipped: i64 = 0  # the records that `parse` has left out

    def __len__(self) -> int:
        return len(self.locations)

    def append(self, ledger_id: int, entry_id: int, location: int, size: int) -> None:
        self.ledger_ids.append(ledger_id)
        self.entry_ids.append(entry_id)
        self.locations.append(location)
        self.sizes.append(size)

    def parse(self, data: bytes, start: i64, base: i64, max_bytes: i64, only: frozenset[int] | None = None) -> int:
        """Parse the complete entry log records in `data` from offset `start`, and add them to this batch, or `only`
        those of some ledgers. Stops after `CHUNK` records or about `max_bytes`.

        `base` is the location of `data[0]`. Returns the offset in `data` after the last parsed record.
        """
        position, end = start, i64(len(data))
        previous: i64 = -1
        wanted = True
        for _ in range(CHUNK):
            if position + SIZE_PREFIX + 16 > end or position - start >= max_bytes:
                break
            size, entry = i64(read_i32_be(data, position)), position + SIZE_PREFIX
            ledger_id = read_i64_be(data, entry)
            if size < 16 or entry + size > end or ledger_id < 0:
                break
            if ledger_id != previous and only is not None:
                previous, wanted = ledger_id, ledger_id in only
            if wanted:
                self.append(ledger_id, read_i64_be(data, entry + 8), base + entry, size)
            else:
                self.skipped += 1
            position = entry + size
        return position

    def ledger_runs(self) -> list[tuple[int, int]]:
        """The first row and the end of each run of one ledger's records."""
        runs: list[tuple[int, int]] = []
        start, ids = 0, self.ledger_ids
        for row in range(1, len(ids) + 1):
            if row == len(ids) or ids[row] != ids[start]:
                runs.append((start, row))
                start = row
        return runs

    def rows_in(self, spans: Mapping[int, tuple[int, int]]) -> list[int]:
        """The indexes of the records within `spans`, which maps ledger ids to inclusive (lowest, highest) entry ids."""
        rows = []
        for row, ledger_id in enumerate(self.ledger_ids):
            span = spans.get(ledger_id)
            if span is not None and span[0] <= self.entry_ids[row] <= span[1]:
                rows.append(row)
        return rows

    def without_stale(self, rows: list[int], locations: list[int]) -> RecordColumns:
        """Leave out those of `rows` whose location is not the index's, which `locations` gives for each of them."""
        stale = {row for place, row in enumerate(rows) if self.locations[row] != locations[place]}
        return self.select([row for row in range(len(self)) if row not in stale]) if stale else self

    def select(self, rows: list[int]) -> RecordColumns:
        selected = RecordColumns()
        for row in rows:
            selected.append(self.ledger_ids[row], self.entry_ids[row], self.locations[row], self.sizes[row])
        return selected

    def extend(self, other: RecordColumns) -> None:
        self.ledger_ids += other.ledger_ids
        self.entry_ids += other.entry_ids
        self.locations += other.locations
        self.sizes += other.sizes

    def keys(self, rows: list[int]) -> list[tuple[int, int]]:
        return [(self.ledger_ids[row], self.entry_ids[row]) for row in rows]

    def cut_from(self, data: bytes, base: int) -> bytes:
        """Return this batch's records from `data`, a part of an entry log that starts at location `base` and must
        contain them all. Adjacent records are copied together."""
        view, pieces = memoryview(data), []
        start = end = 0
        for row, location in enumerate(self.locations):
            if location - SIZE_PREFIX - base != end:
                pieces.append(view[start:end])
                start = location - SIZE_PREFIX - base
            end = location - base + self.sizes[row]
        pieces.append(view[start:end])
        return b"".join(pieces)

    def add_sizes(self, ledger_sizes: dict[int, int]) -> None:
        """Add each record's size, including its size prefix, to its ledger's total in `ledger_sizes`."""
        for start, end in self.ledger_runs():
            size = ledger_sizes.get(self.ledger_ids[start], 0)
            for row in range(start, end):
                size += self.sizes[row] + SIZE_PREFIX
            ledger_sizes[self.ledger_ids[start]] = size


def covered_records(ledger_id: i64, entry_id: i64) -> i64:
    """Return how many records a record with these ids counts as: 1 for an entry, more for a filler, else 0."""
    if ledger_id >= 0:
        return 1
    return entry_id & 0xFFFFFFFF if ledger_id == -1 and entry_id >> 32 == FILLER_TAG else 0


@final
class DeadRuns:
    """Finds the runs of an entry log's records that belong to no `live` ledger, of `shortest` to `longest` bytes.

    A run begins with a head that lies within one sector. A single record may exceed `longest`.
    """

    def __init__(self, live: frozenset[int], shortest: i64, longest: i64) -> None:
        self.live_sizes: dict[int, int] = {}
        self.records: i64 = 0
        self.last_size: i64 = 0
        self._live = live
        self._shortest = shortest
        self._longest = longest
        self._runs: list[tuple[int, int, int]] = []
        self._start: i64 = 0
        self._end: i64 = 0
        self._covered: i64 = 0

    def parse(self, data: bytes, base: i64) -> int:
        """Take the records whose heads are in `data`, which was read at offset `base`, up to an impossible one.
        Returns the offset after them."""
        at: i64 = 0
        previous: i64 = -1
        live_bytes: i64 = 0
        is_live, last = False, i64(len(data)) - HEAD_SIZE
        while at <= last:
            size, ledger_id = i64(read_i32_be(data, at)) + SIZE_PREFIX, read_i64_be(data, at + 4)
            records = covered_records(ledger_id, read_i64_be(data, at + 12))
            if size < HEAD_SIZE or not records:
                break
            if ledger_id != previous:
                self._count_live(previous, live_bytes)
                previous, live_bytes, is_live = ledger_id, 0, ledger_id in self._live
            if is_live:
                live_bytes += size
            else:
                self._add_dead(base + at, base + at + size, records)
            self.records += records
            self.last_size = size
            at += size
        self._count_live(previous, live_bytes)
        return base + at

    def _count_live(self, ledger_id: int, size: int) -> None:
        if size:
            self.live_sizes[ledger_id] = self.live_sizes.get(ledger_id, 0) + size

    def _add_dead(self, start: i64, end: i64, records: i64) -> None:
        if start == self._end and end - self._start <= self._longest:
            self._end = end
            self._covered += records
        elif start % SECTOR + HEAD_SIZE <= SECTOR:
            self.finish()
            self._start, self._end, self._covered = start, end, records

    def finish(self) -> list[tuple[int, int, int]]:
        """End the current run, and return the start, end and number of records of all runs."""
        if self._end - self._start >= self._shortest:
            self._runs.append((self._start, self._end, self._covered))
        self._start = self._end = 0
        return self._runs
