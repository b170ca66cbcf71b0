"""Checks at startup that directories, settings and metadata store belong together (spec metadata §8.4).

This module reads and writes the cookies; `metadata.formats.cookie` decides whether they allow a start. No data is
opened before the check has passed.

With `dataIntegrityChecking`, missing cookies are allowed, and indicate lost data. They are then written later, by
`Stamp.write`, once the affected ledgers are in limbo (`repair.protection`).
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from ...config import ServerConfiguration
from ...errors import CookieNotFound, CorruptMetadata, InvalidCookieError, NotInitialized
from ...metadata.api import MetadataDriver, Version, Versioned
from ...metadata.formats.cookie import (
    Cookie,
    DirectoryFacts,
    StartAction,
    StartDecision,
    decide_data_integrity_start,
    decide_start,
    encode_cookie,
    explaining_outdated_store,
    parse_cookie,
)
from ...runtime import Files
from ...types import BookieId
from ..file_names import VERSION_FILE, current, mark_name
from ..storage.engines import DB, choose_engine
from .directories import Directories
from .identity import Identity
from .labels import read_labels

log = logging.getLogger(__name__)

EXPANDING = b"unfinished `bookkeeper shell expand-storage`, format 1\n"
"""Prepended to a cookie during storage expansion, so that no bookie can parse it and start on half-moved data."""

LEFT_OVER = f"{VERSION_FILE}.tmp"
"""The temporary file left behind if the first start is killed while writing a cookie. It does not count as data."""


@dataclass(frozen=True, slots=True)
class Stamp:
    """A deferred write of the bookie's cookies. A missing cookie is evidence of data loss, so it must not be rewritten
    until the affected ledgers are in limbo."""

    files: Files
    driver: MetadataDriver
    bookie_id: BookieId
    directories: Directories
    decision: StartDecision

    def is_missing_in(self, root: str) -> bool:
        """Whether a configured directory has no cookie. Blocks."""
        return not self.files.exists(f"{current(root)}/{VERSION_FILE}")

    async def write(self) -> None:
        """Write the cookie to each directory and the metadata store. Raises `MetadataError` or `OSError`, in which case
        the next start detects the missing cookies again."""
        await _write_cookies(self.files, self.driver, self.bookie_id, self.directories, self.decision)


async def check_cookies(
    files: Files, driver: MetadataDriver, config: ServerConfiguration, directories: Directories, identity: Identity
) -> Stamp | None:
    """Check the cookies at startup. Write them if the bookie is new, or `allowStorageExpansion` admits a new directory.

    With `dataIntegrityChecking`, writing is deferred: the result is a `Stamp` if cookies must be written later.
    Raises `InvalidCookieError` when the bookie must not start, `NotInitialized` without a cluster.
    """
    if not await driver.admin.exists():
        raise NotInitialized(
            f"there is no cluster in the metadata store {config.metadataServiceUri or config.zkServers}: "
            "run `bookkeeper metadata init` first"
        )
    if config.dataIntegrityChecking:
        await _catch_up(driver, identity.bookie_id)
    master = Cookie.build(
        identity.bookie_id,
        journal_dirs=config.journalDirectories,
        ledger_dirs=config.ledgerDirectories,
        index_dirs=config.indexDirectories,
        instance_id=await driver.admin.instance_id(),
    )
    stored = [found for bookie_id in identity.candidates if (found := await _stored(driver, bookie_id)) is not None]
    with _explaining_damage(files, directories, master):
        facts = [_facts(files, root) for root in directories.all]
    with _explaining_damage(files, directories, master), explaining_outdated_store(master, stored, facts):
        _refuse_added_directories(files, config, stored)
        if config.dataIntegrityChecking:
            decision = decide_data_integrity_start(
                master, stored, facts, stamp_missing=config.dataIntegrityStampMissingCookies
            )
            if decision.action is StartAction.NOTHING:
                return None
            return Stamp(files, driver, identity.bookie_id, directories, decision)
        decision = decide_start(
            master,
            stored,
            facts,
            allow_expansion=config.allowStorageExpansion,
            fixed_places=choose_engine(files, config).chosen == DB,
        )
    await _write_cookies(files, driver, identity.bookie_id, directories, decision)
    if decision.action is StartAction.EXPAND:
        known = stored[-1].value.ledger_dir_names()
        copy_marks(files, directories, [root for root in directories.ledger if root not in known])
    return None


@contextmanager
def _explaining_damage(files: Files, directories: Directories, master: Cookie) -> Iterator[None]:
    """Add a remedy to the error if one directory lacks the right cookie, but has the same label as the others."""
    try:
        yield
    except InvalidCookieError as error:
        paths, intact = [f"{current(root)}/{VERSION_FILE}" for root in directories.all], []
        for path in filter(files.exists, paths):
            if (data := files.read_bytes(path)).startswith(EXPANDING):
                raise
            with suppress(CorruptMetadata):
                if parse_cookie(data) == master:
                    intact.append(path)
        generations = {label and label.generation for label in read_labels(files, directories).values()}
        if not 0 < len(intact) == len(paths) - 1 or len(generations) > 1 or None in generations:
            raise
        (damaged,) = set(paths).difference(intact)
        raise InvalidCookieError(
            f"{error}. If this is the bookie's own disk and only its cookie is damaged, copy {intact[0]} to {damaged}"
        ) from None


def copy_marks(files: Files, directories: Directories, added: Sequence[str]) -> None:
    """Copy the journal checkpoint files (`lastMark`) to the `added` ledger directories. Without these files, the new
    directories would look like replaced disks. Blocks."""
    existing = next(root for root in directories.ledger if root not in added)
    for index in range(len(directories.journal)):
        name = mark_name(index, len(directories.journal))
        source = f"{current(existing)}/{name}"
        for root in added:
            files.write_atomically(f"{current(root)}/{name}", files.read_bytes(source) if files.exists(source) else b"")


def _refuse_added_directories(files: Files, config: ServerConfiguration, stored: list[Versioned[Cookie]]) -> None:
    """Raise `InvalidCookieError` if ledger directories were added that require `disks add` to run first."""
    for cookie in stored:
        known = cookie.value.ledger_dir_names()
        added = set(known) < set(config.ledgerDirectories)
        if added and (not config.allowStorageExpansion or choose_engine(files, config).chosen == DB):
            raise InvalidCookieError(
                f"ledgerDirectories: {','.join(config.ledgerDirectories)} is configured, the cookie says "
                f"{','.join(known)}: to add a directory, run `bookkeeper disks add` first"
            )


async def _catch_up(driver: MetadataDriver, bookie_id: BookieId) -> None:
    """Make the metadata session see all earlier writes, so that data-loss repair also lists the newest ledgers.

    The metadata server that this session uses may lag. Rewriting the cookie unchanged acts as a barrier, because a
    write returns only after that server has applied all earlier writes. Without a cookie, nothing was ever stored for
    this bookie.
    """
    try:
        cookie = await driver.cookies.read(bookie_id)
    except CookieNotFound:
        return
    await driver.cookies.write(bookie_id, cookie.value, cookie.version)


async def _stored(driver: MetadataDriver, bookie_id: BookieId) -> Versioned[Cookie] | None:
    try:
        found = await driver.cookies.read(bookie_id)
    except CookieNotFound:
        return None
    try:
        return Versioned(parse_cookie(found.value), found.version)
    except CorruptMetadata as error:
        raise InvalidCookieError(f"the cookie of {bookie_id} in the metadata store: {error}") from None


def _facts(files: Files, root: str) -> DirectoryFacts:
    path = current(root)
    version_file = f"{path}/{VERSION_FILE}"
    empty = all(name in (VERSION_FILE, LEFT_OVER) for name in files.listdir(path))
    if not files.exists(version_file):
        return DirectoryFacts(root, None, empty)
    data = files.read_bytes(version_file)
    if data.startswith(EXPANDING):
        raise InvalidCookieError("adding a ledger directory is unfinished: run `bookkeeper disks add` again")
    try:
        return DirectoryFacts(root, parse_cookie(data), empty)
    except CorruptMetadata as error:
        raise InvalidCookieError(f"{version_file}: {error}") from None


async def _write_cookies(
    files: Files, driver: MetadataDriver, bookie_id: BookieId, directories: Directories, decision: StartDecision
) -> None:
    if decision.action is StartAction.NOTHING:
        return
    data = encode_cookie(decision.cookie)
    log.info("writing the cookie of %s (%s)", bookie_id, decision.action.value)
    if decision.store_first:
        await _write_to_store(driver, bookie_id, data, decision.store_version)
    for root in directories.all:
        files.write_atomically(f"{current(root)}/{VERSION_FILE}", data)
    if not decision.store_first:
        await _write_to_store(driver, bookie_id, data, decision.store_version)


async def _write_to_store(driver: MetadataDriver, bookie_id: BookieId, data: bytes, version: Version | None) -> None:
    if version is None:
        await driver.cookies.create(bookie_id, data)
    else:
        await driver.cookies.write(bookie_id, data, version)
