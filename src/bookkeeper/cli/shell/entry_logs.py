"""Shell commands that print the contents of a bookie's entry logs."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Annotated

import typer

from ...bookie.file_names import LOG_SUFFIX, log_name, parse_log_name
from ...bookie.storage.entry_log import format as log_format
from ...bookie.storage.entry_log.reader import LogScan
from ...runtime import Runtime
from ..options import JsonOption, java_option
from ..output import EXIT_USAGE, execute, fail, print_json
from ..settings import ConfOption
from .bookie_files import as_file, directories, find_file
from .records import JsonLinesOption, MessageOption, entry_fields, headline, print_record


def _entry_log(log: str, conf: Path | None, base: int = 10) -> tuple[Path, int]:
    """Resolve a path, or a log id in radix `base`, to the entry log's path and id."""
    path = as_file(log, LOG_SUFFIX, base)
    if path is None:
        name = log if log.endswith(LOG_SUFFIX) else log_name(int(log, base))
        path = find_file(name, directories(conf).ledger, "pass the path of the file")
    log_id = parse_log_name(path.name)
    if log_id is None:
        fail(f"{path} is not the name of an entry log: <hex id>{LOG_SUFFIX}", EXIT_USAGE)
    return path, log_id


LedgerIdOption = Annotated[int | None, java_option("--ledgerid", "-l", min=0, help="Only entries of this ledger.")]
EntryIdOption = Annotated[int | None, java_option("--entryid", "-e", min=0, help="Only this entry; requires -l.")]
EndOption = Annotated[
    int | None, java_option("--endpos", "-ep", min=0, help="Only records that start at or before this byte offset.")
]


def readlog(
    log: Annotated[str, typer.Argument(help="Entry log id (decimal), or the path of a .log file.")],
    conf: ConfOption = None,
    message: MessageOption = False,
    ledger_id: LedgerIdOption = None,
    entry_id: EntryIdOption = None,
    start: Annotated[int, java_option("--startpos", "-sp", min=0, help="Start at this byte offset.")] = 0,
    end: EndOption = None,
    as_json: JsonLinesOption = False,
) -> None:
    """Print the entries in an entry log.

    ByteOffset is the start of a record, 4 bytes before the position stored in the index. The log may contain entries
    that were deleted, compacted or orphaned by a crash. A damaged log is printed up to the damage, with exit code 1.
    """
    if entry_id is not None and ledger_id is None:
        fail("an entry id requires a ledger id: pass -l too", EXIT_USAGE)
    path, log_id = _entry_log(log, conf)

    async def work(runtime: Runtime) -> None:
        with runtime.files.open(str(path)) as file:
            headline(as_json, f"Scan entry log {log_id} ({path.name})")
            scan = LogScan(file, log_id)
            after = log_format.HEADER_SIZE
            for record in scan.records():
                begin = log_format.offset_of(record.location) - log_format.SIZE_WORD
                after = begin + log_format.SIZE_WORD + record.size
                wanted = (
                    ledger_id in (None, record.ledger_id)
                    and entry_id in (None, record.entry_id)
                    and after > start
                    and (end is None or begin <= end)
                )
                if wanted:
                    body = scan.entry(record)
                    about = {"ledger": record.ledger_id, "entry": record.entry_id, "offset": begin, "size": record.size}
                    print_record(about | entry_fields(body), body, message, as_json)
        if scan.torn and scan.sealed:
            fail(f"{path} is damaged: it was sealed, but the data after {after} cannot be read as records")
        if scan.damaged:
            fail(f"{path} is damaged: some of the records that its header counts cannot be found")
        if scan.torn:
            fail(f"{path} was not sealed and has an incomplete record after {after}: a crash may have truncated it")

    execute(work)


def readlogmetadata(
    log: Annotated[str, typer.Argument(help="Entry log id (hexadecimal), or the path of a .log file.")],
    conf: ConfOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show the bytes that each ledger occupies in an entry log.

    Deleted ledgers are included, so the remaining size equals the total size. A damaged log is counted up to the
    damage, with exit code 1.
    """
    path, log_id = _entry_log(log, conf, 16)

    async def work(runtime: Runtime) -> None:
        with runtime.files.open(str(path)) as file:
            scan = LogScan(file, log_id)
            sizes = scan.ledgers_map() if scan.sealed and not scan.torn else _counted(scan)
        if as_json:
            ledgers = [{"ledger": ledger_id, "size": size} for ledger_id, size in sizes.items()]
            total = sum(sizes.values())
            print_json({"log": log_id, "sealed": scan.sealed, "total_size": total, "ledgers": ledgers})
        else:
            _print_sizes(log_id, sizes)
        if scan.torn:
            fail(f"{path} is truncated or damaged: only the readable records were counted")

    execute(work)


def _counted(scan: LogScan) -> dict[int, int]:
    """Sum the bytes of each ledger's records in an entry log, including their length prefixes."""
    sizes: Counter[int] = Counter()
    for record in scan.records():
        sizes[record.ledger_id] += log_format.SIZE_WORD + record.size
    return dict(sizes)


def _print_sizes(log_id: int, sizes: dict[int, int]) -> None:
    total = sum(sizes.values())
    print(f"entryLogId: {log_id}, remaining size: {total}, total size: {total}, usage: {1.0 if total else 0.0}")
    for ledger_id, size in sizes.items():
        print(f"--------- Lid={ledger_id}, TotalSizeOfEntriesOfLedger={size}  ---------")
