"""A rebuilt location index has every synced entry, or the rebuild fails."""

import pytest

from bookkeeper.bookie.repair.ledger_index import Found, scan_logs
from bookkeeper.bookie.storage.entry_log import format as fmt
from bookkeeper.bookie.storage.index.rebuild import rebuild_locations
from bookkeeper.bookie.storage.index_files.repair import scan_log
from bookkeeper.errors import CorruptStorageError
from bookkeeper.runtime.real import RealRuntime
from tests.support.storage import add, check, entry, opened, record

COUNT = 200
RECORDS = b"".join(record(entry(1, entry_id)) for entry_id in range(COUNT))
SIZE = len(RECORDS) // COUNT
END = fmt.HEADER_SIZE + len(RECORDS)


async def written(directory, sealed=True):
    async with opened(directory) as storage:
        await add(storage, 1, range(COUNT))
        await storage.flush()
        if not sealed:
            storage.directories[0]._writer.end_log()  # as a kill leaves it
    return directory / "d0" / "current" / "0.log"


def rebuild(log):
    return rebuild_locations(RealRuntime(), str(log.parent), str(log.parent), {}, {1})


def overwritten(offset, data):
    return lambda log: log[:offset] + data + log[offset + len(data) :]


@pytest.mark.parametrize("sealed", [False, True])
@pytest.mark.parametrize(
    "damage",
    [
        overwritten(fmt.HEADER_SIZE + 10 * SIZE, b"\x40"),
        overwritten(END - 2 * SIZE, bytes(2 * SIZE)),
        overwritten(fmt.HEADER_SIZE + 10 * SIZE, bytes(SIZE)),
        lambda log: log[: END - SIZE],
    ],
    ids=["size", "zeros at the end", "zeros in the middle", "truncated"],
)
async def test_missing_records_fail_every_kind_of_rebuild(tmp_path, sealed, damage):
    log = await written(tmp_path, sealed)
    log.write_bytes(damage(log.read_bytes()))
    with pytest.raises(CorruptStorageError, match=r"0\.log cannot be read"):
        rebuild(log)
    with pytest.raises(CorruptStorageError, match=r"0\.log cannot be read"):
        scan_logs(RealRuntime(), str(log.parent), Found(), lambda _: None)
    assert not scan_log(RealRuntime(), str(log), 0, {1})[1]


@pytest.mark.parametrize(
    "leftover",
    [
        fmt.new_header(fmt.Extent(fmt.HEADER_SIZE, 0)) + RECORDS[: 10 * SIZE + 24].ljust(len(RECORDS), b"\0"),
        fmt.new_header(fmt.Extent(fmt.HEADER_SIZE + SIZE)) + RECORDS[: 2 * SIZE - 1],
        bytes(fmt.HEADER_SIZE),
    ],
    ids=["compaction", "truncation", "creation"],
)
async def test_a_log_from_an_interrupted_operation_does_not_spoil_the_rebuild(tmp_path, leftover):
    log = await written(tmp_path)
    log.with_name("1.log").write_bytes(leftover)
    rebuild(log)
    async with opened(tmp_path) as storage:
        await check(storage, 1, COUNT)


async def test_a_damaged_header_is_reported_with_its_file(tmp_path):
    log = await written(tmp_path)
    log.write_bytes(overwritten(0, bytes(fmt.HEADER_SIZE))(log.read_bytes()))
    with pytest.raises(CorruptStorageError, match=r"0\.log: entry log header"):
        rebuild(log)
