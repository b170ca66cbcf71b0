"""Commands that convert a stopped bookie to another storage engine, and rebuild its index files."""

from __future__ import annotations

import base64
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, TypeVar

from ....bookie.host import engine_marker
from ....bookie.offline.conversion import check_java_files, convert
from ....bookie.offline.regeneration import count_records, regenerate
from ....bookie.storage.engines import DB, SORTED, java_class
from ....bookie.storage.index_files.repair import Progress
from ....errors import BookieError, NoSuchLedger
from ....protocol.digest import master_key
from ....runtime import Runtime
from ...options import JsonOption, java_option
from ...output import EXIT_USAGE, counted, entries_text, fail, print_json, print_notice
from ...settings import ConfOption, Sources
from ..bookie_files import bookie_settings, settings_for_removal
from .bookie import OfflineBookie, announce_files, execute_exclusively, open_bookie

T = TypeVar("T")

PROGRESS_SECONDS = 2.0


def convert_to_db_storage(conf: ConfOption = None, as_json: JsonOption = False) -> None:
    """Convert a stopped bookie from Sorted or Interleaved storage to DbLedgerStorage.

    Index files that Java wrote are first checked against the entry logs. With several ledger directories, entries are
    copied to the directory that their ledger maps to, which needs free space. If the command is interrupted, run it
    again.
    """
    _convert(conf, DB, as_json)


def convert_to_interleaved_storage(conf: ConfOption = None, as_json: JsonOption = False) -> None:
    """Convert a stopped bookie from DbLedgerStorage to the index files of Sorted and Interleaved storage.

    The old databases are kept as `ledgers.backup` and `locations.backup`. If the command is interrupted, run it again.
    """
    _convert(conf, SORTED, as_json)


def _convert(conf: Path | None, target: str, as_json: bool) -> None:
    config = settings_for_removal(conf)
    announce_files(config, "the storage index")

    async def work(runtime: Runtime) -> tuple[int, int] | None:
        async with open_bookie(runtime, config) as bookie:
            await bookie.check_stopped()
            bookie.check_directories(runtime)
            if target == DB:
                await check_java_files(runtime, config, bookie.driver.ledgers, bookie.identity.bookie_id, print_notice)
            engine_marker.update(runtime.files, bookie.directories.journal, blocked=True)  # Java accepts half an index
            converted = await _with_progress(runtime, lambda progress: convert(runtime, config, target, progress))
            blocked = engine_marker.java_misreads(Sources(conf).file, target)
            engine_marker.update(runtime.files, bookie.directories.journal, blocked=blocked)
            return converted

    converted = execute_exclusively(config, work)
    ledgers, entries = converted or (0, 0)
    if as_json:
        print_json({"ledgerStorageClass": java_class(target), "ledgers": ledgers, "entries": entries})
        return
    if converted:
        print(f"Converted {counted(ledgers, 'ledger')} with {entries_text(entries)}")
        print("Entries that are only in the journal are not counted; the next start replays them")
    else:
        print("No new index was needed")
    print(f"The directories are ready for ledgerStorageClass={java_class(target)}")
    if config.ledgerStorageClass != java_class(target):
        print("Put that line in the bookie's settings before you start it. For Java, then run `config check --java`")
    if converted and target != DB:
        print("Once the bookie works, delete ledgers.backup and locations.backup in each index directory")


async def _with_progress(runtime: Runtime, work: Callable[[Progress], T]) -> T:
    """Run `work` on a thread, passing it a callback that prints progress. After Ctrl-C, the callback raises."""
    interrupted, due = False, runtime.now()

    def progress(step: str) -> None:
        nonlocal due
        if interrupted:
            raise InterruptedError("interrupted")
        if runtime.now() >= due:
            due = runtime.now() + PROGRESS_SECONDS
            print_notice(step)

    workers = runtime.workers("index")
    try:
        return await workers.submit(work, progress)
    finally:
        interrupted = True
        await workers.close()


LedgerIdsOption = Annotated[list[str], java_option("--ledgerIds", "-l", help="Ledger ids, separated by commas.")]
PasswordOption = Annotated[
    str | None, java_option("--password", "-p", help="Ledger password. Default: from the metadata.")
]
Base64Option = Annotated[str | None, java_option("--b64password", "-b", help="The same, in base64.")]
DryRunOption = Annotated[
    bool, java_option("--dryRun", "--dry-run", "-d", help="Only count the ledgers' records in the logs.")
]


def regenerate_interleaved_storage_index_file(
    ledger_ids: LedgerIdsOption,
    conf: ConfOption = None,
    password: PasswordOption = None,
    b64password: Base64Option = None,
    dry_run: DryRunOption = False,
    as_json: JsonOption = False,
) -> None:
    """Rebuild index files of a stopped bookie with Sorted or Interleaved storage from its entry logs.

    A bookie restores lost slots by itself. Use this if localconsistencycheck or a read finds that a file written by
    Java points at the wrong place. A ledger whose fenced flag is lost is fenced. If the command is interrupted, run it
    again.
    """
    ids, given = _parse_ids(ledger_ids), _parse_password(password, b64password)
    config = bookie_settings(conf)

    async def work(runtime: Runtime) -> dict[int, int]:
        async with open_bookie(runtime, config) as bookie:
            await bookie.check_stopped()
            bookie.check_directories(runtime)
            keys = {ledger_id: await _master_key(bookie, ledger_id, given) for ledger_id in ids}
        tool = count_records if dry_run else regenerate
        return await _with_progress(
            runtime, lambda progress: tool(runtime, config, keys, lambda path: progress(f"reading {path}"))
        )

    counts = execute_exclusively(config, work)
    if as_json:
        print_json({"dry_run": dry_run, "entries": {str(ledger_id): count for ledger_id, count in counts.items()}})
        return
    for ledger_id, count in counts.items():
        print(f"ledger {ledger_id}: {'found' if dry_run else 'indexed'} {entries_text(count)}")


def _parse_ids(values: list[str]) -> list[int]:
    words = [word.strip() for value in values for word in value.split(",")]
    if not all(word.isdecimal() and len(word) < 20 and int(word) < 1 << 63 for word in words):
        fail(f"--ledgerIds takes decimal ledger ids separated by commas, not {','.join(values)!r}", EXIT_USAGE)
    return list(map(int, words))


def _parse_password(password: str | None, b64password: str | None) -> bytes | None:
    if b64password is None:
        return None if password is None else os.fsencode(password)
    if password is not None:
        fail("pass either --password or --b64password", EXIT_USAGE)
    try:
        return base64.b64decode(b64password, validate=True)
    except ValueError:
        fail("--b64password is not valid base64", EXIT_USAGE)


async def _master_key(bookie: OfflineBookie, ledger_id: int, given: bytes | None) -> bytes:
    """Derive a ledger's master key, refusing a password that contradicts its metadata and would break recovery.

    Without any password the key is empty, and the bookie adopts the next key that it receives.
    """
    stored = None
    with suppress(NoSuchLedger):
        stored = (await bookie.driver.ledgers.read(ledger_id)).value.password
    if None not in (given, stored) and given != stored:
        raise BookieError(f"the password is not that of ledger {ledger_id}: omit it to use the ledger's metadata")
    password = stored if given is None else given
    return b"" if password is None else master_key(password)
