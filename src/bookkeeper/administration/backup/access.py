"""Keeps a copy of the ACLs and users beside the rotating backups, so that no restore undoes a revocation.

A backup of a large store takes minutes, and an operator may restore an old one. So a revocation waits for this small
file instead (`topics.revocations`), and rolling forward takes away all access that the file lacks (`restoring.access`).

A restored store has revoked rights again until it was rolled forward, and may come from the wrong backup. So it never
replaces the copy before it was rolled forward, and until garbage collection resumes only after a new revocation.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import aclosing, suppress

from ...errors import BookKeeperError, CorruptMetadata, text_of
from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.access_copies import AccessCopyRecords, CopyStatus
from ...metadata.cluster_state.backup_file import BackupError
from ...metadata.cluster_state.bookie_records import directory_of
from ...metadata.cluster_state.restores import RestoreRecords
from ...metadata.tree import EphemeralNode, Node
from ...restoring.access_copy import ACCESS_COPY_FORMAT, AccessCopy, CopiedList, newest_lists
from ...restoring.baseline import block_of
from ...runtime import Files, Runtime, Workers, guarded
from ...topics.parts import read_parts
from ...topics.topic import DIRECTORY
from .rotation import access_copy_name

log = logging.getLogger(__name__)

LISTS = "acls", "credentials"

RETRY_SECONDS = 2.0

REFRESH_SECONDS = 60.0
"""The interval at which the copy also follows the changes that nobody waits for, such as grants."""


def read_access_copy(files: Files, directories: Iterable[str], instance_id: str) -> AccessCopy:
    """Return the newest lists of a cluster in these directories. Raises `BackupError` for an unreadable copy."""
    copies = []
    for directory in directories:
        path = f"{directory}/{access_copy_name(instance_id)}"
        try:
            copies.append(ACCESS_COPY_FORMAT.decode(files.read_bytes(path), path))
        except FileNotFoundError:
            continue
        except CorruptMetadata as error:
            raise BackupError(str(error)) from None
        except OSError as error:
            raise BackupError(f"cannot read {path} ({error.strerror}): {ACCESS_COPY_FORMAT.remedy}") from None
    return newest_lists(copies)


async def read_lists(
    driver: MetadataDriver, namespaces: Iterable[str], names: Sequence[str], old: AccessCopy
) -> dict[str, CopiedList]:
    """Return those of the namespaces' named lists that exist, by path. Only what differs from `old` is read."""
    tree = driver.tree
    next_id = await driver.restores.next_id()
    found = {}
    for namespace in sorted(namespaces):
        for path in (f"{namespace}/{DIRECTORY}/{name}" for name in names):
            head = await tree.get(path, fresh=True)
            known = old.lists.get(path)
            if head and known and known.order == (block_of(next_id), head.write_id):
                found[path] = known
                continue
            head, parts = await read_parts(tree, path, head, known.stored()[1] if known else {})
            if head is not None:
                found[path] = CopiedList.of(
                    namespace=namespace, next_id=next_id, write_id=head.write_id, data=head.data, parts=parts
                )
    return found


class AccessKeeper:
    """Keeps the copy in `directory`. It publishes a status only while it can, so nobody waits for a failing machine."""

    def __init__(self, runtime: Runtime, directory: str, new_driver: Callable[[], MetadataDriver]) -> None:
        self._runtime = runtime
        self._directory = directory
        self._new_driver = new_driver

    async def run(self) -> None:
        """Keep the copy current until cancelled. Failures are logged and retried."""
        worker = self._runtime.workers("access-copy")
        problem = ""
        try:
            while True:
                with guarded("copying the ACLs and users"):
                    try:
                        await self._run_session(worker)
                        problem = ""
                    except (BookKeeperError, OSError) as error:
                        if text_of(error) != problem:
                            log.warning("cannot copy the ACLs and users, and will keep trying: %s", text_of(error))
                        problem = text_of(error)
                await asyncio.sleep(RETRY_SECONDS)
        finally:
            await worker.close()

    async def _run_session(self, worker: Workers) -> None:
        driver = self._new_driver()
        try:
            await driver.open()
            if await driver.admin.exists():
                instance_id = await driver.admin.instance_id() or ""
                await _Session(self._runtime, worker, self._directory, driver, instance_id).follow()
        finally:
            await driver.close()


class _Session:
    """Follows one cluster through one driver."""

    def __init__(
        self, runtime: Runtime, worker: Workers, directory: str, driver: MetadataDriver, instance_id: str
    ) -> None:
        self._runtime = runtime
        self._worker = worker
        self._directory = directory
        self._driver = driver
        self._instance_id = instance_id
        self._records = AccessCopyRecords(driver.tree, directory_of(driver, instance_id))
        self._restores = RestoreRecords(driver, instance_id)
        self._status: CopyStatus | None = None
        self._published: EphemeralNode | None = None

    async def follow(self) -> None:
        """Copy at each request and at intervals. Returns once the store must not be copied, or has lost the status."""
        while await self._may_copy():
            served = await self._driver.tree.get(self._records.path, fresh=True)
            await self._publish(await self._copy())
            await self._await_request(served)

    async def _await_request(self, served: Node | None) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(REFRESH_SECONDS), aclosing(self._driver.tree.watch(self._records.path)) as nodes:
                async for request in nodes:
                    if request != served:
                        return

    async def _may_copy(self) -> bool:
        if (await self._driver.admin.instance_id() or "") != self._instance_id:
            return False
        if self._published and await self._driver.tree.get(self._published.path, fresh=True) is None:
            return False
        return not await self._restores.awaits_roll_forward()

    async def _copy(self) -> CopyStatus:
        """Bring the file up to date, and return which versions of this store's lists it has."""
        old = await self._worker.submit(self._read)
        namespaces = set(await self._records.requested())
        if await self._restores.hold() is None:
            namespaces |= old.namespaces
        current = await read_lists(self._driver, namespaces, LISTS, old) if namespaces else {}
        new = AccessCopy(old.lists | current)
        if new != old:
            await self._worker.submit(self._write, new)
        return CopyStatus(self._runtime.hostname(), {path: each.write_id for path, each in current.items()})

    async def _publish(self, status: CopyStatus) -> None:
        if status == self._status:
            return
        replaced = self._published
        self._published = await self._records.publish(status)
        self._status = status
        if replaced is not None:
            await replaced.release()

    def _read(self) -> AccessCopy:
        try:
            return read_access_copy(self._runtime.files, [self._directory], self._instance_id)
        except BackupError as error:
            log.warning("replacing a damaged file: %s", error)
            self._write(AccessCopy())
            return AccessCopy()

    def _write(self, copy: AccessCopy) -> None:
        path = f"{self._directory}/{access_copy_name(self._instance_id)}"
        self._runtime.files.makedirs(self._directory)
        self._runtime.files.write_atomically(path, ACCESS_COPY_FORMAT.encode(copy))
