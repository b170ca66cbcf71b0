"""Shell commands that print a bookie's journals and last log marks."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from ...bookie.file_names import JOURNAL_SUFFIX, current, journal_ids, journal_name, mark_name
from ...bookie.journal.format import (
    EXPLICIT_LAC,
    FENCE,
    LEDGER_KEY,
    JournalRecord,
)
from ...bookie.journal.journal import LARGEST_ENTRY
from ...bookie.journal.last_mark import MarkFiles
from ...bookie.journal.scan import JournalScan, read_header
from ...errors import CorruptStorageError
from ...runtime import Files, Runtime
from ..options import java_option
from ..output import EXIT_USAGE, execute, fail, print_error
from ..settings import ConfOption
from .bookie_files import as_file, directories, find_file
from .records import (
    JsonLinesOption,
    KeysOption,
    MessageOption,
    entry_fields,
    headline,
    json_line,
    key_text,
    print_record,
)

_META_HEAD = 16
"""The size of the ledger id and entry id that start a journal record."""


def readjournal(
    journal: Annotated[str, typer.Argument(help="Journal id (decimal), or the path of a .txn file.")],
    conf: ConfOption = None,
    directory: Annotated[
        Path | None, java_option("--dir", help="The journal directory, if the bookie has several.")
    ] = None,
    message: MessageOption = False,
    show_keys: KeysOption = False,
    as_json: JsonLinesOption = False,
) -> None:
    """Print the records of a journal, as replay would read them.

    Master key, fence and explicit LAC records have type META. A truncated or damaged journal is printed up to the
    damage, with exit code 1.
    """
    path = as_file(journal, JOURNAL_SUFFIX)
    if path is None:
        name = journal if journal.endswith(JOURNAL_SUFFIX) else journal_name(int(journal))
        roots = [directory] if directory is not None else directories(conf).journal
        path = find_file(name, roots, "choose one with -dir")
    ids = journal_ids([path.name])
    if not ids:
        fail(f"{path} is not the name of a journal: <hex id>{JOURNAL_SUFFIX}", EXIT_USAGE)

    async def work(runtime: Runtime) -> None:
        with runtime.files.open(str(path)) as file:
            headline(as_json, f"Scan journal {ids[0]} ({path.name})")
            end, last = _next_journal(runtime.files, path, ids[0])
            scan = JournalScan(file, ids[0], 0, max_entry=LARGEST_ENTRY, end=end, last=last)
            headline(as_json, f"Journal Version : {scan.header.version}")
            while records := scan.next_records():
                for record in records:
                    print_record(_record_fields(record, show_keys), record.body, message, as_json)
        if scan.skipped:
            print_error(f"{path}: skipped {scan.skipped} records of unknown kinds")
        if scan.torn is not None:
            fail(f"{path} ends at {scan.position}, followed by an incomplete record: {scan.torn}")

    execute(work)


def _next_journal(files: Files, path: Path, journal_id: int) -> tuple[int | None, bool]:
    """Return the offset at which a journal file should end, and whether it is the newest journal file. The offset comes
    from the following file's header, and is None if it is not recorded there."""
    later = [found for found in journal_ids(files.listdir(str(path.parent))) if found > journal_id]
    for found in later:
        with files.open(str(path.parent / journal_name(found))) as file:
            try:
                header = read_header(file)
            except CorruptStorageError:
                return None, False
        if header is None:
            continue  # a crash left it without a header
        if header.seal is not None and header.seal.previous_id == journal_id:
            return header.seal.previous_end, False
        return None, False
    return None, True


def _record_fields(record: JournalRecord, show_keys: bool) -> dict[str, Any]:
    about: dict[str, Any] = {"ledger": record.ledger_id, "entry": record.entry_id, "offset": record.offset}
    if record.entry_id >= 0:
        return about | {"size": len(record.body)} | entry_fields(record.body)
    kinds = {LEDGER_KEY: "master key", FENCE: "fence", EXPLICIT_LAC: "explicit LAC"}
    size = _META_HEAD + (0 if record.entry_id == FENCE else 4 + len(record.body))
    about |= {"size": size, "type": "META", "kind": kinds.get(record.entry_id, "unknown")}
    if record.entry_id == LEDGER_KEY:
        about["master_key"] = key_text(record.body, show_keys)
    return about


def lastmark(conf: ConfOption = None, as_json: JsonLinesOption = False) -> None:
    """Print the last log mark of each journal: the position where replay starts.

    This is the latest mark in any ledger directory, or 0 and 0 if there is none.
    """
    dirs = directories(conf)
    roots = [current(root) for root in dirs.ledger]

    async def work(runtime: Runtime) -> None:
        if not any(runtime.files.is_dir(root) for root in roots):
            fail(f"there is no directory {' and no '.join(roots)}")
        for index, journal in enumerate(dirs.journal):
            name = mark_name(index, len(dirs.journal))
            mark = MarkFiles(runtime.files, roots, name).read().mark
            if as_json:
                json_line({"journal": mark.journal_id, "pos": mark.offset, "dir": current(journal)})
            else:
                print(
                    f"LastLogMark : Journal Id - {mark.journal_id}({journal_name(mark.journal_id)}), "
                    f"Pos - {mark.offset}"
                )

    execute(work)
