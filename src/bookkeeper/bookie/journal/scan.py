"""Reads a journal file, distinguishing a torn tail from damage (spec bookie-storage §4.3, safety §3.4, §3.5).

A batch is replayed completely or not at all. A crash can lose any unsynced sector, so reading stops at the first
incomplete batch. Batches are synced in order and acknowledged afterwards, so this *torn tail* was never acknowledged.

- This implementation writes *sealed* files: a batch is complete if its checksum trailer (*seal*) matches. Each seal
  records how far the file was synced, and the next file's header records where this one ended. If reading stops short
  of the synced data or the recorded end, the file is damaged, and `CorruptStorageError` is raised.
- Java's files have no checksums. A batch is complete if padding or an aligned end follows its last record, and Java
  acknowledges nothing before that. Later records are dropped, which also catches nearly all that lost a sector. An
  impossible length or id, or an all-zero entry of ledger 0, counts as torn. Only the `last` file may have a torn tail;
  in any other it is damage.

A bad sector ends the scan like a torn batch, but may hide acknowledged records (`JournalScan.unreadable`).

Files before version 5 have no padding. Each record is then its own batch, and only lengths and ids can be checked.
"""

from __future__ import annotations

import struct

import google_crc32c

from ...errors import CorruptStorageError
from ...runtime import File
from ...runtime.bad_sectors import read_around
from .format import (
    EXPLICIT_LAC,
    HEADER_SIZE,
    LEDGER_KEY,
    LENGTH,
    MIN_ENTRY_SIZE,
    MINIMUM_VERSION,
    PADDING,
    PREFIX,
    SEAL_MAGIC,
    SEALED_PADDING,
    SEALED_SINCE,
    SECTOR,
    Header,
    JournalRecord,
    decode_header,
    decode_seal,
)

CHUNK = 4 << 20
"""The bytes read from the file at a time, and roughly the total size of the records that `next_records` returns."""

_PADDING_HEAD = 2 * LENGTH.size
_META_HEAD = PREFIX.size + LENGTH.size
_LENGTHS = struct.Struct(">ii")


class _TornError(Exception):
    """Raised internally for an incomplete batch, with the reason as its message."""


def read_header(file: File) -> Header | None:
    """Read a journal file's header. Returns None if the file's creation was interrupted, so it has no records.

    Raises `CorruptStorageError` for an unknown version or a damaged header.
    """
    data, first_bad = read_around(file, HEADER_SIZE, 0)
    if first_bad is not None:
        raise CorruptStorageError(f"{file.path}: the header is in a bad sector")
    try:
        if not any(data) and _has_data(file):
            raise CorruptStorageError("journal begins with zeros")
        header = decode_header(data)
    except CorruptStorageError as error:
        if not _has_data(file):
            return None
        raise CorruptStorageError(f"{file.path}: {error}") from None
    return header if any(data) else None


def _has_data(file: File) -> bool:
    chunks = (read_around(file, CHUNK, at) for at in range(HEADER_SIZE, file.size(), CHUNK))
    return any(any(chunk.data) or chunk.first_bad is not None for chunk in chunks)


def is_batch_end(file: File, header: Header, offset: int) -> bool:
    """Whether `offset` is a batch boundary in a journal file. Reads the file up to there, checking only lengths.

    An offset up to eight bytes past the end of the data also counts, because Java can checkpoint there after reading
    into the preallocated zeros.
    """
    at = header.first_record
    data, base = b"", 0
    padded = True  # what ends at `at` is padding, or the header
    while at < offset:
        if at + _PADDING_HEAD > base + len(data):
            data, base = read_around(file, CHUNK, at).data, at
        head = data[at - base : at - base + _PADDING_HEAD].ljust(_PADDING_HEAD, b"\0")
        size, padding_size = _LENGTHS.unpack(head)
        is_padding = size == PADDING and header.version >= SEALED_SINCE
        if size == 0:
            return offset - at <= _PADDING_HEAD and (padded or header.seal is None)
        if size < 0 and not is_padding:
            return False
        at += _PADDING_HEAD + padding_size if is_padding else LENGTH.size + size
        padded = is_padding
    return offset <= header.first_record or (at == offset and (padded or header.seal is None))


class JournalScan:
    """Reads the records of one journal file, from `start` on (0: from the first record). All calls block.

    `max_entry` bounds the size of a record in files without checksums. `end` is the offset up to which the file must be
    intact, if known (it is recorded in the next file when the journal rolls). `last` is true if no later journal file
    has data.
    """

    def __init__(
        self, file: File, journal_id: int, start: int, *, max_entry: int, end: int | None = None, last: bool = True
    ) -> None:
        self._file = file
        self._id = journal_id
        self._size = file.size()
        self._end = end
        self._last = last
        self._data = b""  # the bytes of the file from _base on
        self._base = 0
        self._finished = False
        header = read_header(file)
        if header is None:
            raise CorruptStorageError(f"{file.path} has no header")
        self.header = header
        self.position = max(start, self.header.first_record)
        """The end of the last complete batch."""
        self.synced = start
        """The offset up to which the file is known to be synced, as the last checkpoint or a batch trailer says."""
        self.torn: str | None = None
        """The reason why the scan stopped at an incomplete batch; None if it has found no such batch."""
        self.unreadable = False
        """Whether the scan has stopped at a bad sector."""
        self.skipped = 0
        """The number of records that were skipped because their kind is unknown."""
        self._sealed = self.header.seal is not None
        self._max_size = self._size if self._sealed else max_entry
        if self.header.seal is not None and self.header.seal.journal_id != journal_id:
            raise CorruptStorageError(f"{file.path} is journal {self.header.seal.journal_id:x} under a wrong name")
        if start > self._size:
            raise CorruptStorageError(f"{file.path} has {self._size} bytes, but the mark says {start}")
        if self._sealed:
            self.position -= self.position % SECTOR  # Java's marks include the zeros that ended its replay

    def next_records(self, size: int = CHUNK) -> list[JournalRecord]:
        """The records of the next complete batches, about `size` bytes of them; empty when there are no more.

        Raises `CorruptStorageError` if something is missing that had been synced.
        """
        records: list[JournalRecord] = []
        first = self.position
        while not self._finished and (not records or self.position - first < size):
            batch, start = None, self.position
            if self._end is None or self.position < self._end:
                try:
                    batch = self._read_batch()
                except _TornError as reason:
                    self.torn = str(reason)
            if batch is not None:
                assert self.position > start, "every batch advances the scan"
                records += batch
            elif records:
                break  # return the intact records before reporting a problem
            else:
                self._finished = True
                self._check_end()
        return records

    # --- one batch ---

    def _read_batch(self) -> list[JournalRecord] | None:
        """Read the batch of journal records at `position` and advance past it; None at the end of the data."""
        start = at = self.position
        records: list[JournalRecord] = []
        count = 0
        complete: tuple[int, int] | None = None  # without seals: the last possible end of a batch, records before it
        try:
            while complete is None or at - start < CHUNK:
                if self._sealed:
                    before = len(records)
                    at = self._buffered_entries(at, records)
                    count += len(records) - before
                if not self._have(start, at + LENGTH.size):
                    if at == start:
                        return None
                    raise _TornError(f"the file ends within the batch at {start}")
                size: int = LENGTH.unpack_from(self._data, at - self._base)[0]
                if size == PADDING and self.header.version >= SEALED_SINCE:
                    self.position = self._end_of_batch(start, at, count)
                    return records
                if size == 0 and at == start:
                    return None
                self._check_size(start, at, size)
                record = self._record(at, size)
                if record is not None:
                    records.append(record)
                count += 1
                at += LENGTH.size + size
                if not self._sealed and (self.header.version < SEALED_SINCE or at % SECTOR == 0):
                    complete = at, len(records)
        except _TornError:
            if complete is None:
                raise
        self.position = complete[0]  # the next batch starts here
        return records[: complete[1]]

    def _buffered_entries(self, at: int, records: list[JournalRecord]) -> int:
        """Decode the entries in the read buffer, from offset `at` on, into `records`. Returns the next offset.

        This fast path skips validation, so it is only for files whose batch checksums are verified afterwards.
        """
        data, base = self._data, self._base
        here = at - base
        size = len(data)
        while 0 <= here <= size - PREFIX.size:
            length, ledger_id, entry_id = PREFIX.unpack_from(data, here)
            stop = here + LENGTH.size + length
            if entry_id < 0 or length < PREFIX.size - LENGTH.size or stop > size:
                break
            records.append(JournalRecord(ledger_id, entry_id, data[here + LENGTH.size : stop], base + here, True))
            here = stop
        return base + here

    def _check_size(self, start: int, at: int, size: int) -> None:
        if size == 0:
            raise _TornError(f"zeros at {at} within the batch at {start}")
        if not PREFIX.size - LENGTH.size <= size <= self._max_size:
            raise _TornError(f"a record of {size} bytes at {at}")
        if not self._have(start, at + LENGTH.size + size):
            raise _TornError(f"the file ends within the record at {at}")

    def _record(self, at: int, size: int) -> JournalRecord | None:
        """Decode the record at file offset `at`; None if its kind is unknown."""
        here = at - self._base
        _, ledger_id, entry_id = PREFIX.unpack_from(self._data, here)
        stop = here + LENGTH.size + size
        if entry_id >= 0:
            entry = self._data[here + LENGTH.size : stop]
            if not self._sealed:
                if size < MIN_ENTRY_SIZE or ledger_id < 0:
                    raise _TornError(f"an entry of {size} bytes, ledger {ledger_id}, at {at}")
                if ledger_id == 0 and entry_id == 0 and not any(entry):
                    raise _TornError(f"an entry that is all zeros at {at}")
            return JournalRecord(ledger_id, entry_id, entry, at, self._sealed)
        needed = MINIMUM_VERSION.get(entry_id)
        if needed is None:
            self.skipped += 1
            return None
        if self.header.version < needed:
            raise _TornError(f"a record of kind {entry_id:#x} in a version {self.header.version} journal at {at}")
        body = b""
        if entry_id in (LEDGER_KEY, EXPLICIT_LAC):
            if size < _META_HEAD - LENGTH.size:
                raise _TornError(f"a record of kind {entry_id:#x} with {size} bytes at {at}")
            (length,) = LENGTH.unpack_from(self._data, here + PREFIX.size)
            body = self._data[here + _META_HEAD : stop]
            if length != len(body):
                raise _TornError(f"a record of kind {entry_id:#x} with a wrong length at {at}")
        return JournalRecord(ledger_id, entry_id, body, at, self._sealed)

    def _end_of_batch(self, start: int, at: int, count: int) -> int:
        """Verify the batch whose trailing padding record is at `at`, and return the batch's end offset. Raises
        `_TornError` if the padding is cut off or the checksum trailer does not match."""
        if not self._have(start, at + _PADDING_HEAD):
            raise _TornError(f"the file ends within the padding at {at}")
        here = at - self._base
        size: int = LENGTH.unpack_from(self._data, here + LENGTH.size)[0]
        end = at + _PADDING_HEAD + size
        if size < 0 or not self._have(start, end):
            raise _TornError(f"padding of {size} bytes at {at}")
        if self._sealed:
            here = at - self._base
            seal = decode_seal(self._data[here : here + SEALED_PADDING])
            batch = self._data[start - self._base : here]
            if (
                seal is None
                or (seal.journal_id, seal.start, seal.count) != (self._id, start, count)
                or seal.crc != google_crc32c.value(batch)
            ):
                raise _TornError(f"the batch at {start} does not match its seal")
            self.synced = max(self.synced, seal.synced)
        return end

    # --- the end ---

    def _check_end(self) -> None:
        """Raise `CorruptStorageError` if the scan stopped at damage to synced data, rather than at a torn tail."""
        where = f"{self._file.path} cannot be read beyond {self.position}"
        why = f" ({self.torn})" if self.torn else ""
        if self._end is not None:
            if self.position < self._end:
                raise CorruptStorageError(
                    f"{where}{why}, but the next journal says that it was synced up to {self._end}"
                )
        elif self._sealed:
            synced = self._synced_after()
            if synced > self.position:
                raise CorruptStorageError(f"{where}{why}, but a later seal says that it was synced up to {synced}")
        elif self.unreadable:  # without seals, nothing tells whether later records were acknowledged
            raise CorruptStorageError(f"{where}{why}")
        elif self.torn is not None and not self._last:
            raise CorruptStorageError(f"{where}{why}, and it is not the last journal")

    def _synced_after(self) -> int:
        """Search the file beyond `position` for batch trailers, each of which says how far the file was synced when its
        batch was written. Returns the highest such offset, or 0."""
        synced = 0
        step = max(CHUNK, SEALED_PADDING)
        for at in range(self.position, self._size, step):
            data = read_around(self._file, step + SEALED_PADDING, at).data  # overlap, so that no seal is split
            found = data.find(SEAL_MAGIC, _PADDING_HEAD)
            while found >= 0:
                seal = decode_seal(data[found - _PADDING_HEAD : found - _PADDING_HEAD + SEALED_PADDING])
                if seal is not None and seal.journal_id == self._id:
                    synced = max(synced, seal.synced)
                found = data.find(SEAL_MAGIC, found + 1)
        return synced

    def _have(self, start: int, stop: int) -> bool:
        """Load the bytes in [start, stop) into `_data`. False if the file is too short. Raises `_TornError` if one of
        them is in a bad sector."""
        held = self._base + len(self._data)
        if self._base <= start and stop <= held:
            return True
        if stop > self._size:
            return False
        kept = self._data[start - self._base :] if self._base <= start < held else b""
        wanted = max(CHUNK, stop - start)
        data, first_bad = read_around(self._file, wanted - len(kept), start + len(kept))
        self._data = kept + data
        self._base = start
        if first_bad is not None:
            self._data = self._data[: first_bad - start]
            if first_bad < stop:
                self.unreadable = True
                raise _TornError(f"a bad sector at {first_bad}")
        return len(self._data) >= stop - start
