"""Shell commands that take a stopped bookie's disk out of use or put it back."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Annotated

import typer

from ....bookie.file_names import current
from ....bookie.host import substitutes
from ....bookie.host.directories import Directories
from ....bookie.offline import relocation
from ....bookie.offline.salvage import Salvaged, salvage
from ....config import ServerConfiguration
from ....runtime import Runtime
from ...directory_lock import exclusive
from ...options import JsonOption
from ...output import execute, print_json, print_notice
from ...settings import ConfOption, Sources
from ..bookie_files import required
from .bookie import OfflineBookie, check_cluster, open_bookie, progress_line

DirectoryArgument = Annotated[
    str, typer.Argument(metavar="DIRECTORY", help="A ledger or index directory, as the settings name it.")
]


def restore_disk(directory: DirectoryArgument, conf: ConfOption = None, as_json: JsonOption = False) -> None:
    """Put a failed directory of a stopped bookie back into use, on a new or repaired disk.

    Mount the disk first. The directory's substitute is moved to it. If the disk still has its old files, all entries
    that the bookie lacks are moved out of them. Safe to repeat.
    """
    config = required(Sources(conf)).load()
    root = _as_configured(config, directory)

    async def work(runtime: Runtime) -> tuple[int | None, Salvaged, list[str]]:
        async with _stopped(runtime, config, root) as bookie, progress_line("reading") as show:
            arguments = (runtime, config, bookie.driver, bookie.identity.bookie_id, root, show)
            copied, salvaged = await relocation.restore_disk(*arguments), await salvage(*arguments)
            unused = await _unused(runtime, bookie)
            return copied, salvaged, [path for path in unused if current(path) not in salvaged.folders]

    copied, salvaged, left = execute(work)
    if as_json:
        ledgers = None if salvaged.entries is None else sorted({*salvaged.kept, *salvaged.cut_short})
        result = {"restored": copied is not None, "copied_bytes": copied or 0, "set_aside": salvaged.remaining}
        print_json(result | {"leftovers": left, "entries": salvaged.entries, "left_ledgers": ledgers})
        return
    _print_leftovers(left)
    print(
        f"{root} is in use already"
        if copied is None
        else f"copied {copied / (1 << 20):,.1f} MB; {root} is in use again"
    )
    if salvaged.folders:
        print("\n".join(_salvage_result(salvaged)))


def _salvage_result(salvaged: Salvaged) -> Iterator[str]:
    found, remaining = ", ".join(salvaged.folders), ", ".join(salvaged.remaining)
    if salvaged.entries is None:
        yield f"start the bookie: it recovers the entries that it lacks from its old files in {found}"
        return
    yield f"recovered {salvaged.entries:,} entries from {found}"
    if salvaged.cut_short:
        yield (
            f"ledgers {', '.join(map(str, salvaged.cut_short))} were closed without some of them, so no client reads "
            "those: to save them, use `bookkeeper shell readlog` on the newest entry logs"
        )
    if salvaged.kept:
        yield f"ledgers {', '.join(map(str, salvaged.kept))} have further entries there, which cannot be placed yet"
    if remaining:
        yield f"do not delete {remaining}: the bookie does so once no ledger can need those files"


def remove_disk(directory: DirectoryArgument, conf: ConfOption = None, as_json: JsonOption = False) -> None:
    """Take a ledger or index directory of a stopped bookie out of use, and print the settings without it.

    A working directory is copied to the emptiest other disk. For a failed or missing one, the bookie copies the entries
    from other bookies. Until the settings are changed, `disks restore` reverses this.
    """
    config = (sources := required(Sources(conf))).load()
    root = _as_configured(config, directory)

    async def work(runtime: Runtime) -> tuple[str, int | None, list[str], dict[str, str]]:
        async with _stopped(runtime, config, root) as bookie, progress_line("copying") as show:
            stored = await substitutes.stored_cookie(bookie.driver, bookie.identity.bookie_id)
            before = substitutes.named_in(stored.value, config) if stored else {}
            moved = await relocation.remove_disk(runtime, config, bookie.driver, bookie.identity.bookie_id, root, show)
            lost = {owner: path for owner, path in before.items() if relocation.is_hosted(path, root)}
            return *moved, await _unused(runtime, bookie), lost

    path, copied, left, lost = execute(work)
    after = substitutes.applied(config, {root: path}).model_dump()
    keys = [key for key in ("ledgerDirectories", "indexDirectories") if path in (after[key] or ())]
    settings = {key: ",".join(after[key]) for key in keys}
    if not config.allowMultipleDirsUnderSameDiskPartition:
        settings["allowMultipleDirsUnderSameDiskPartition"] = "true"
    if sources.is_of_node:  # a node's settings name the parents of all its bookies' directories
        settings = {}
    if as_json:
        result = {"substitute": path, "copied_bytes": copied or 0, "refill": copied is None, "settings": settings}
        print_json(result | {"leftovers": left, "lost_substitutes": lost})
        return
    _print_leftovers(left)
    for owner, old in lost.items():
        print(f"{owner} starts empty too, because its data was in {old}: keep that disk until `doctor` exits with 0")
    if copied is None:
        print(f"{root} cannot be used: the bookie will copy its entries from other bookies")
    elif copied:
        print(f"copied {copied / (1 << 20):,.1f} MB")
    if sources.is_of_node:
        print(f"{path} replaces {root}. Repeat this for the node's other bookies, and leave its settings unchanged")
        return
    print(f"{path} replaces {root}. The bookie can start now. To remove the disk for good, set:")
    print("\n".join(f"{key}={value}" for key, value in settings.items()))


def _print_leftovers(paths: list[str]) -> None:
    for path in paths:
        print(f"{path} is not in use. Do not delete it: the bookie does so once no ledger can need its entries")


def _as_configured(config: ServerConfiguration, directory: str) -> str:
    return next((root for root in Directories.of(config).data if root.rstrip("/") == directory.rstrip("/")), directory)


async def _unused(runtime: Runtime, bookie: OfflineBookie) -> list[str]:
    stored = await substitutes.stored_cookie(bookie.driver, bookie.identity.bookie_id)
    return relocation.unused_substitutes(runtime.files, stored.value) if stored else []


@asynccontextmanager
async def _stopped(runtime: Runtime, config: ServerConfiguration, root: str) -> AsyncIterator[OfflineBookie]:
    """Lock a bookie's files, check that the bookie is stopped, and yield it. `root` is the directory being removed or
    restored, which is not checked because its disk may be unreadable."""
    print_notice(f"target: {root}")
    with exclusive(config):
        async with open_bookie(runtime, config, any_cluster=True) as opened:
            # Ask the store: the cookies on disk cannot confirm a substitute whose own disk has failed.
            stored = await substitutes.stored_cookie(opened.driver, opened.identity.bookie_id)
            in_use = Directories.of(
                substitutes.applied(config, substitutes.named_in(stored.value, config) if stored else {})
            )
            ledger, index = (
                tuple(each for each in roots if each != root and not relocation.is_hosted(each, root))
                for roots in (in_use.ledger, in_use.index)
            )
            bookie = replace(opened, config=replace(in_use, ledger=ledger, index=index).applied_to(config))
            await check_cluster(runtime, bookie.config, bookie.driver)
            await bookie.check_stopped()
            yield bookie
