"""Reads entry logs, by location or by scanning.

A read by location raises `CorruptStorageError` unless it finds the entry that the index expects (spec safety BI-10,
BI-16). It also reads ahead while the log holds the same ledger's entries in ascending order, so little is wasted on a
scattered ledger. Gaps in the ids are normal, because of striping. The caller must check those extra records against the
index, unless they are known to be durably indexed (`EntryLogWriter.settled`). A bad sector beyond the requested record
only ends the read-ahead.

A scan should end at the offset in a sealed log's header, or else at the end of the file. If it stops earlier it sets
`LogScan.torn`, because an unreadable remainder must not pass for an empty one when a log is to be deleted (safety
JH-5). A crash may legitimately tear a log, but only beyond the length in its header (`LogScan.complete`).
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from ....errors import CorruptStorageError
from ....protocol.stripe import Stripe
from ....runtime import File, Piece, Pinned
from ..packing import RecordColumns, covered_records, fit, records_at, stripe_rows
from . import format as fmt

FIRST_READ = 16 << 10
"""The minimum bytes of the first disk read in `read_records`: enough for most entries and a few that follow."""

SINGLE_READ = 4 << 10
"""The size of a read for a single record. A larger record takes a second read."""

PINNED_RECORD = 32 << 10
"""The average record size from which `pin_records`, which reads each record's header separately, beats copying."""

PINNED_ANYWAY = 8
"""`pin_records` takes this many records whatever their size."""

GROWTH = 4
"""The largest factor by which `read_records` enlarges its buffer each time that it needs another disk read."""

MAX_ENTRY_ID = 2**63 - 1
SCAN_READ = 1 << 20
PART_BYTES = 512 << 10

_unpack = fmt.RECORD.unpack_from
_HEAD = fmt.RECORD.size


class ReadLimits(NamedTuple):
    """Where a read of several records stops. The first record is exempt."""

    max_count: int
    max_bytes: int
    last_id: int = MAX_ENTRY_ID
    max_step: int = MAX_ENTRY_ID
    """The largest difference between the ids of two adjacent records."""


ONE_RECORD = ReadLimits(1, 1)


class Records(NamedTuple):
    """Adjacent records of one ledger, exactly as stored in a log."""

    raw: bytes
    """Concatenated entry log records, each an entry preceded by its size."""
    offsets: array[int]
    """The offset in `raw` at which each record starts, followed by the offset at which the last record ends."""
    ids: Sequence[int]
    """The entry ids, ascending: a range if they are consecutive, otherwise an array."""
    pinned: Pinned | None = None
    """The bytes of records from `pin_records`, whose `raw` is empty. Only `take` returns them, and only once."""

    @property
    def size(self) -> int:
        return self.offsets[-1]

    @property
    def entries(self) -> int:
        return len(self.offsets) - 1

    def first(self, count: int) -> Records:
        """The first `count` records."""
        if count >= self.entries:
            return self
        return Records(self.raw[: self.offsets[count]], self.offsets[: count + 1], self.ids[:count], self.pinned)

    def select(self, row: int, stripe: Stripe, max_count: int, max_bytes: int) -> tuple[bytes, int]:
        """Return a stripe's records from position `row` up to the first missing entry, and their count. Only the first
        record may exceed `max_bytes`."""
        raw, offsets, ids, _ = self
        end = min(row + max_count, len(ids))
        if stripe.period > 1 or type(ids) is not range:
            rows = stripe_rows(ids, row, stripe.steps, min(max_count, 1 + max_bytes // _HEAD))
            end = rows[-1] + 1
            if len(rows) < end - row:
                records = records_at(raw, offsets, rows)
                count, _ = fit(records, max_bytes, 0, at_least=1)
                return b"".join(records[:count]), count
        end = self._end_within(row, end, max_bytes)
        return raw[offsets[row] : offsets[end]], end - row

    def take(self, stripe: Stripe, max_count: int, max_bytes: int) -> tuple[Piece, int]:
        """As `select` from the first record on, also for pinned records."""
        if self.pinned is None:
            return self.select(0, stripe, max_count, max_bytes)
        assert stripe.period == 1
        count = self._end_within(0, min(max_count, self.entries), max_bytes)
        self.pinned.truncate(self.offsets[count])
        return self.pinned, count

    def _end_within(self, row: int, end: int, max_bytes: int) -> int:
        """Where the records from `row` to `end` must stop to fit in `max_bytes`. The first always counts."""
        return max(row + 1, bisect_right(self.offsets, self.offsets[row] + max_bytes, row, end + 1) - 1)


OnError = Callable[[int], None]
"""Called with the log id when a disk read fails, even if the requested record turns out to be readable."""


def _ignore(log_id: int) -> None:
    """The default `OnError`."""


def read_records(
    file: File,
    location: int,
    ledger_id: int,
    entry_id: int,
    limits: ReadLimits,
    window: int = FIRST_READ,
    on_error: OnError = _ignore,
) -> Records:
    """Read the record at a location, and those of later entries that are stored right after it.

    `window` is the size of the first disk read. Raises `OSError`, or `CorruptStorageError` if the location does not
    hold the requested entry.
    """
    offset = fmt.offset_of(location) - fmt.SIZE_WORD
    window = max(min(window, limits.max_bytes), FIRST_READ)
    try:
        raw = file.pread(window, offset)
    except OSError:
        on_error(fmt.log_of(location))
        raw, limits = file.pread(_HEAD, offset), ONE_RECORD
    ended = len(raw) < window
    size = _check_first(file, raw, offset, ledger_id, entry_id)
    end = size + fmt.SIZE_WORD
    if end > len(raw):
        raw += file.pread(end - len(raw), offset + len(raw))
        if end > len(raw):
            raise CorruptStorageError(f"{file.path}: record at {offset} is truncated")
    offsets, ids = [0, end], [entry_id]
    while _walk(raw, ledger_id, offsets, ids, limits) and not ended and len(raw) < limits.max_bytes:
        expected = offsets[-1] * (limits.last_id + 1 - entry_id) // (ids[-1] + 1 - entry_id) + SINGLE_READ
        wanted = min(max(expected, len(raw) * 5 // 4), GROWTH * len(raw), limits.max_bytes) - len(raw)
        try:
            more = file.pread(wanted, offset + len(raw))
        except OSError:
            on_error(fmt.log_of(location))
            break
        ended = len(more) < wanted
        raw += more
    packed_ids = range(entry_id, ids[-1] + 1) if ids[-1] - entry_id == len(ids) - 1 else array("q", ids)
    return Records(raw[: offsets[-1]], array("I", offsets), packed_ids)


def pin_records(
    file: File, location: int, ledger_id: int, entry_id: int, limits: ReadLimits, window: int, on_error: OnError
) -> Records | None:
    """As `read_records`, but pin the records instead of copying them: those with consecutive ids in `window` bytes.

    Returns None for anything irregular, so that `read_records` deals with it.
    """
    offset = fmt.offset_of(location) - fmt.SIZE_WORD
    offsets = array("I", [0])
    if offset < fmt.HEADER_SIZE or window <= 0:
        return None
    try:
        pinned = file.pin(min(window, limits.max_bytes), offset)  # first, so that the disk reads all in one go
        for count in range(min(limits.max_count, limits.last_id + 1 - entry_id)):
            start = offsets[-1]
            too_small = count >= PINNED_ANYWAY and start < count * PINNED_RECORD
            if too_small or start + _HEAD > len(pinned) or len(head := file.pread(_HEAD, offset + start)) < _HEAD:
                break
            size, found_ledger, found_entry = _unpack(head)
            fits = fmt.MIN_ENTRY_SIZE <= size <= len(pinned) - start - fmt.SIZE_WORD
            if not fits or (found_ledger, found_entry) != (ledger_id, entry_id + count):
                break
            offsets.append(start + fmt.SIZE_WORD + size)
    except OSError:
        on_error(fmt.log_of(location))
        return None
    return Records(b"", offsets, range(entry_id, entry_id + len(offsets) - 1), pinned) if len(offsets) > 1 else None


def read_record(file: File, location: int, ledger_id: int, entry_id: int, on_error: OnError = _ignore) -> bytes:
    """Read the entry at an entry log location, without read-ahead. Raises `OSError`, or `CorruptStorageError` if the
    location does not hold that entry."""
    offset = fmt.offset_of(location) - fmt.SIZE_WORD
    try:
        raw = file.pread(SINGLE_READ, offset)
    except OSError:
        on_error(fmt.log_of(location))
        raw = file.pread(_HEAD, offset)
    end = _check_first(file, raw, offset, ledger_id, entry_id) + fmt.SIZE_WORD
    if end > len(raw):
        raw += file.pread(end - len(raw), offset + len(raw))
        if end > len(raw):
            raise CorruptStorageError(f"{file.path}: record at {offset} is truncated")
    return raw[fmt.SIZE_WORD : end]


def read_small_record(file: File, location: int, ledger_id: int, entry_id: int) -> bytes | None:
    """Read the entry at a location, or return None if its record exceeds `SINGLE_READ` bytes."""
    offset = fmt.offset_of(location) - fmt.SIZE_WORD
    raw = file.pread(SINGLE_READ, offset)
    end = _check_first(file, raw, offset, ledger_id, entry_id) + fmt.SIZE_WORD
    return raw[fmt.SIZE_WORD : end] if end <= len(raw) else None


def _check_first(file: File, raw: bytes, offset: int, ledger_id: int, entry_id: int) -> int:
    """Check that `raw` starts with the expected entry's record, and return the entry's size."""
    if offset < fmt.HEADER_SIZE or len(raw) < _HEAD:
        raise CorruptStorageError(f"{file.path}: no record at {offset} for ledger {ledger_id} entry {entry_id}")
    size, found_ledger, found_entry = _unpack(raw)
    if (found_ledger, found_entry) != (ledger_id, entry_id):
        raise CorruptStorageError(
            f"{file.path}: at {offset} there is ledger {found_ledger} entry {found_entry},"
            f" the index says ledger {ledger_id} entry {entry_id}"
        )
    if size < fmt.MIN_ENTRY_SIZE or (size + fmt.SIZE_WORD > len(raw) and offset + size + fmt.SIZE_WORD > file.size()):
        raise CorruptStorageError(f"{file.path}: record at {offset} has impossible size {size}")
    return int(size)


def _walk(raw: bytes, ledger_id: int, offsets: list[int], ids: list[int], limits: ReadLimits) -> bool:
    """Extend `offsets` and `ids` over the next records in `raw`, while they are the ledger's and their ids ascend.

    Returns whether the data ran out, so that more such records may follow in the log.
    """
    max_count, max_bytes, last_id, max_step = limits
    last_head = len(raw) - _HEAD
    limit = min(max_bytes, len(raw))
    end, previous = offsets[-1], ids[-1]
    for _ in range(max_count - len(ids)):
        if end > last_head:
            return previous < last_id
        size, found_ledger, entry_id = _unpack(raw, end)
        end += size + fmt.SIZE_WORD
        if found_ledger != ledger_id or size < fmt.MIN_ENTRY_SIZE:
            return False
        if entry_id > last_id or not 0 < entry_id - previous <= max_step:
            return False
        if end > limit:
            return True
        offsets.append(end)
        ids.append(previous := entry_id)
    return False


class LogRecord(NamedTuple):
    """A record found by a scan."""

    location: int
    ledger_id: int
    entry_id: int
    size: int
    """The entry's size in bytes, without the record's 4-byte length prefix."""


def _read_header(file: File, size: int) -> fmt.LogHeader:
    """Read a log's header. A crash during the log's creation can leave it empty or zeroed, with nothing after it."""
    data = file.pread(fmt.HEADER_SIZE, 0)
    if size <= fmt.HEADER_SIZE and not any(data):
        return fmt.LogHeader(1, 0, 0)
    try:
        return fmt.parse_header(data)
    except CorruptStorageError as error:
        raise CorruptStorageError(f"{file.path}: {error}") from error


class LogScan:
    """One pass over a log's records. Raises `CorruptStorageError` at once if the file is not an entry log."""

    def __init__(self, file: File, log_id: int) -> None:
        self.log_id = log_id
        self.torn = False
        """Whether the scan stopped early at bytes that cannot be parsed as records."""
        self._file = file
        self._size = file.size()
        self.header = _read_header(file, self._size)
        sealed_inside = fmt.HEADER_SIZE <= self.header.map_offset <= self._size
        self.torn = bool(self.header.map_offset) and not sealed_inside
        self.end = self.header.map_offset if sealed_inside else self._size
        """The file offset at which the records end."""
        self._buffer = b""
        self._buffer_at = 0
        self._in_extent = 0  # the records found that end within the extent
        self._reached = 0  # the furthest record boundary within the extent
        self._skipped = False  # the pass did not begin with the first record

    @property
    def sealed(self) -> bool:
        return self.header.map_offset > 0

    @property
    def truncated(self) -> bool:
        """Whether the file ends before records that its header vouches for. Needs no scan."""
        return self._size < max(self.header.map_offset, self.header.extent.length if self.header.extent else 0)

    @property
    def complete(self) -> bool:
        """Whether the scan provably found every record that the index may point at. Valid once the scan has ended."""
        extent = self.header.extent
        if extent is None or extent.records == fmt.UNKNOWN:
            reached = extent is not None and self._reached == extent.length
            return (self.sealed or reached) and not self.torn
        counted = self._skipped or self._in_extent == extent.records
        return counted and self._reached == extent.length and not (self.sealed and self.torn)

    @property
    def damaged(self) -> bool:
        """Whether the header proves that the scan missed records that had been synced. Valid once it has ended."""
        extent = self.header.extent
        if extent is not None and extent.records != fmt.UNKNOWN:
            return not self.complete
        if extent is None or self.sealed:
            return self.sealed and self.torn
        return self._size < extent.length or (self.torn and self._reached < extent.length)

    def synced_records(self) -> Iterator[LogRecord]:
        """Like `records`, but omit those beyond the header's extent. They were never indexed, and may be torn."""
        extent = self.header.extent
        end = fmt.location_of(self.log_id, self.end if extent is None else extent.length)
        return (record for record in self.records() if record.location < end)

    def ledgers_map(self) -> dict[int, int]:
        """Map each ledger id to its bytes in this completed entry log, using the map stored at the log's end. Raises
        `CorruptStorageError`."""
        return self.read_map()[0]

    def read_map(self) -> tuple[dict[int, int], int]:
        """Read a sealed log's ledgers map. Returns ({ledger id: bytes}, checksum). Raises `CorruptStorageError`."""
        if not self.sealed or self.torn:
            raise CorruptStorageError(f"{self._file.path} has no ledgers map")
        data = self._file.pread(min(self._size - self.end, fmt.largest_map(self.header.ledger_count)), self.end)
        return fmt.decode_ledgers_map(data, self.header.ledger_count), fmt.checksum(data)

    def records(self, offset: int = fmt.HEADER_SIZE) -> Iterator[LogRecord]:
        """Yield the location, ids and size of each entry in log order, from the record that starts at `offset`."""
        for part in self.parts(offset):
            yield from map(LogRecord, part.locations, part.ledger_ids, part.entry_ids, part.sizes)

    def parts(self, offset: int = fmt.HEADER_SIZE, only: frozenset[int] | None = None) -> Iterator[RecordColumns]:
        """Yield the records from `offset` on in batches, which may be empty if `only` some ledgers are wanted. A batch
        has ids, locations and sizes; to get the records' bytes, call `load` before taking the next batch."""
        length = self.header.extent.length if self.header.extent else 0
        self._reached, self._skipped, self._in_extent = offset, offset != fmt.HEADER_SIZE, 0
        while offset < self.end:
            part, inside = RecordColumns(), offset < length
            if len(self._peek(offset, _HEAD)) == _HEAD:
                at = self._buffer_at
                limit = min(PART_BYTES, length - offset) if inside else PART_BYTES
                offset = at + part.parse(self._buffer, offset - at, fmt.location_of(self.log_id, at), limit, only)
            if not (part or part.skipped):
                after = self._parse_slow_path(offset, part, only)
                if after is None:
                    return
                offset = after
            if count := len(part) + part.skipped:
                if inside:
                    self._in_extent, self._reached = self._in_extent + count, offset
                yield part

    def _parse_slow_path(self, offset: int, part: RecordColumns, only: frozenset[int] | None) -> int | None:
        """Parse one item that `RecordColumns.parse` could not. Padding, fillers and ledgers maps are skipped, and a
        record that extends beyond the read buffer is added to `part`.

        Returns the offset at which to resume, or None to end the scan.
        """
        head = self._peek(offset, _HEAD)
        if len(head) < _HEAD:
            self.torn = self.torn or bool(head.strip(b"\0\xf0"))
            return None
        size, ledger_id, entry_id = _unpack(head)
        if size <= 0:
            return self._after_padding(offset)
        after: int = offset + fmt.SIZE_WORD + size
        if after > self.end or (ledger_id != fmt.LEDGER_MAP_LEDGER and (size < fmt.MIN_ENTRY_SIZE or ledger_id < 0)):
            self.torn = True
            return None
        if ledger_id >= 0 and only is not None and ledger_id not in only:
            part.skipped += 1
        elif ledger_id >= 0:
            part.append(ledger_id, entry_id, fmt.location_of(self.log_id, offset + fmt.SIZE_WORD), size)
        elif covered := covered_records(ledger_id, entry_id):
            self._in_extent, self._reached = self._in_extent + covered, after
        return after

    def load(self, part: RecordColumns) -> bytes:
        """Return the records of `part` as they are stored. It must be all or some of the batch that `parts` yielded
        last, because the bytes come from the read buffer."""
        if len(part) == 1:
            return self._peek(fmt.offset_of(part.locations[0]) - fmt.SIZE_WORD, part.sizes[0] + fmt.SIZE_WORD)
        return part.cut_from(self._buffer, fmt.location_of(self.log_id, self._buffer_at))

    def entry(self, record: LogRecord) -> bytes:
        """The entry of a record that the scan has just returned."""
        return self._peek(fmt.offset_of(record.location), record.size)

    def _peek(self, offset: int, size: int) -> bytes:
        """Read `size` bytes at `offset` through the scan's buffer; fewer at the end of the log."""
        start = offset - self._buffer_at
        if start < 0 or start + size > len(self._buffer):
            wanted = min(max(size, SCAN_READ), self.end - offset)
            self._buffer, self._buffer_at, start = self._file.pread(wanted, offset), offset, 0
        return self._buffer[start : start + size]

    def _after_padding(self, offset: int) -> int:
        """Return the next offset where a record could start: after the padding at `offset`, or else `offset + 1`.

        In a run of zeros, the last three are not skipped, because they may begin the next record's length prefix.
        """
        rest = self._peek(offset, min(SCAN_READ, self.end - offset))
        for filler, kept in ((b"\xf0", 0), (b"\0", 3)):
            skipped = len(rest) - len(rest.lstrip(filler))
            if skipped - kept > 1:
                return offset + skipped - kept
        return offset + 1
