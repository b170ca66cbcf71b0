"""The `shell updatecookie` command, which changes, lists or deletes a stopped bookie's cookies."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from ....bookie.file_names import VERSION_FILE, current
from ....bookie.host.cookies import check_cookies
from ....bookie.offline.renaming import rename
from ....config import ServerConfiguration
from ....errors import InvalidCookieError
from ....metadata.api import ANY
from ....metadata.formats.cookie import Cookie, parse_cookie
from ....runtime import Runtime
from ...options import JsonOption, java_option
from ...output import EXIT_USAGE, confirm, execute, fail, print_result
from ...settings import ConfOption
from ..bookie_files import bookie_settings, settings_for_removal
from .bookie import OfflineBookie, announce_files, execute_exclusively, open_bookie

HOSTNAME = "hostname"
IP = "ip"

Outcome = tuple[dict[str, Any], str]
"""An action's result for --json, and as text."""


BookieIdOption = Annotated[
    str | None,
    java_option(
        "--bookieId", "-b", help="Change the id to the `hostname` or `ip` form; must match useHostNameAsBookieID."
    ),
]
ExpandOption = Annotated[
    bool,
    java_option(
        "--expandstorage",
        "-e",
        help="Accept newly configured empty directories. DbLedgerStorage needs `disks add` instead.",
    ),
]
DeleteOption = Annotated[
    bool, java_option("--delete", "-d", help="Delete the cookies from the directories and the metadata store.")
]


def updatecookie(
    word: Annotated[str | None, typer.Argument(help="Pass `force` after -delete to skip the confirmation.")] = None,
    conf: ConfOption = None,
    bookie_id: BookieIdOption = None,
    expand: ExpandOption = False,
    list_: Annotated[bool, java_option("--list", "-l", help="List the cookies.")] = False,
    delete: DeleteOption = False,
    as_json: JsonOption = False,
) -> None:
    """Update, list or delete the cookies of a stopped bookie.

    After changing useHostNameAsBookieID, run this with -b, then `updateledgers`.
    """
    if [bookie_id is not None, expand, list_, delete].count(True) != 1:
        fail("pass exactly one of -bookieId, -expandstorage, -list and -delete", EXIT_USAGE)
    if word is not None and not (delete and word == "force"):
        fail(f"unexpected argument {word}: only `force` is allowed, after -delete", EXIT_USAGE)
    config = settings_for_removal(conf) if delete else bookie_settings(conf, allowStorageExpansion=expand or None)
    if bookie_id is not None:
        _check_naming(bookie_id, config)
    if delete:
        announce_files(config, "the cookies in the metadata store and")
        confirm("Are you sure to delete the bookie's cookies?", word == "force")

    async def change(runtime: Runtime) -> Outcome:
        async with open_bookie(runtime, config, any_cluster=list_ or delete) as bookie:
            if list_:
                return await _list(runtime, bookie)
            await bookie.check_removal(runtime, of_cookie=delete)
            return await (_delete if delete else _expand if expand else _rename)(runtime, bookie)

    print_result(as_json, *(execute(change) if list_ else execute_exclusively(config, change)))


def _check_naming(named: str, config: ServerConfiguration) -> None:
    if named not in (HOSTNAME, IP):
        fail(f"-bookieId {named}: expected {HOSTNAME} or {IP}", EXIT_USAGE)
    if config.useHostNameAsBookieID is not (named == HOSTNAME):
        wanted = str(named == HOSTNAME).lower()
        fail(f"-bookieId {named} needs useHostNameAsBookieID={wanted} in the settings", EXIT_USAGE)


async def _list(runtime: Runtime, bookie: OfflineBookie) -> Outcome:
    found = {f"store:{name}": _about(parse_cookie(data)) for name, data in (await bookie.cookies()).items()}
    for root in bookie.directories.all:
        path = f"{current(root)}/{VERSION_FILE}"
        if runtime.files.exists(path):
            found[path] = _about(parse_cookie(runtime.files.read_bytes(path)))
    lines = [f"{where}: " + ", ".join(f"{key}={each[key]}" for key in each) for where, each in found.items()]
    return {"bookie": bookie.identity.bookie_id, "cookies": found}, "\n".join(lines) or "No cookie exists!"


def _about(cookie: Cookie) -> dict[str, Any]:
    return {
        "bookie": cookie.bookie_id,
        "journal": cookie.journal_dir,
        "ledger": list(cookie.ledger_dir_names()),
        "index": list(cookie.index_dir_names()),
        "instance_id": cookie.instance_id,
    }


async def _rename(runtime: Runtime, bookie: OfflineBookie) -> Outcome:
    name = bookie.identity.bookie_id
    old = await rename(runtime.files, bookie.driver, bookie.directories, bookie.identity)
    return {"bookie": name, "was": old}, f"The cookies name {name}" + (f" instead of {old}" if old else " already")


async def _expand(runtime: Runtime, bookie: OfflineBookie) -> Outcome:
    name = bookie.identity.bookie_id
    if name not in await bookie.cookies():
        raise InvalidCookieError(f"the metadata store has no cookie of {name}: there is no storage to expand")
    bookie.directories.prepare(
        runtime.files, allow_shared_partition=bookie.config.allowMultipleDirsUnderSameDiskPartition
    )
    await check_cookies(runtime.files, bookie.driver, bookie.config, bookie.directories, bookie.identity)
    roots = bookie.directories.all
    return {"bookie": name, "directories": roots}, f"The cookies of {name} name {', '.join(roots)}"


async def _delete(runtime: Runtime, bookie: OfflineBookie) -> Outcome:
    removed = []
    for root in bookie.directories.all:
        path = f"{current(root)}/{VERSION_FILE}"
        if runtime.files.exists(path):
            runtime.files.unlink(path)
            runtime.files.fsync_dir(current(root))
            removed.append(path)
    for name in await bookie.cookies():
        await bookie.driver.cookies.remove(name, ANY)
        removed.append(f"store:{name}")
    if not removed:
        raise InvalidCookieError(f"there is no cookie of {bookie.identity.bookie_id}")
    return {"bookie": bookie.identity.bookie_id, "deleted": removed}, "\n".join(f"deleted {each}" for each in removed)
