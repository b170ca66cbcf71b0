"""The methods of `Admin` that back up and restore the metadata store (docs/deployments/restore.md)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from ...client.arguments import wrong_type
from ...client.client import BookKeeper, connect
from ...errors import MetadataError, NotInitialized, StalePlanError, StreamError, UnsafeOperationError
from ...metadata.cluster_state.format_level import LEVEL_WITH_RECEIPTS
from ...metadata.cluster_state.restores import BUCKET_REMEDY, RestoreRecords
from ...metadata.stores.identity import RESTORING
from ...metadata.uri import parse_service_uri
from ..context import Operations, operation
from ..progress import ProgressCallback, ignore

if TYPE_CHECKING:
    from ...restoring.expiring import Expiring
    from ...restoring.report import RollForwardReport
    from ...streams.operations import Streams
    from .files import BackupInfo, FilePath

REPORT_POLLS, REPORT_POLL_SECONDS = 100, 0.2
"""Bound the wait for bookies to update their reports after rolling forward."""

IMPORT_POLLS, IMPORT_POLL_SECONDS = 120, 0.5
"""Bound the wait for the import of the bucket's uploads."""


@dataclass(frozen=True, slots=True)
class RestorePlan:
    """A verified backup file, and the state of the metadata store that it can be loaded into."""

    path: Path
    backup: BackupInfo
    uri: str
    replaced_instance_id: str | None
    """The store's instance id, if it has one. After an interrupted restore this is a placeholder."""
    kept_namespaces: tuple[str, ...]
    """The backup's namespaces that the store already has. They stay as they are, and may lack streams of the backup."""
    backup_directories: tuple[Path, ...] = ()
    """The directories whose copy of the ACLs and users, if they have one, revokes rights that the backup still has."""


@dataclass(frozen=True, slots=True)
class RestoreResult:
    """The outcome of a completed restore."""

    kept_namespaces: tuple[str, ...]
    """The namespaces that were not loaded, because the store or an interrupted restore had them already."""
    warning: str | None
    """A risk that ledger ids are issued twice, if the store has one."""
    may_lack_revocations: bool = field(default=True, compare=False)
    """Whether removed ACLs and users may stay valid: the restore does not roll forward, or the backup is about a day
    old or of a cluster that older releases may use."""


@dataclass(frozen=True, slots=True)
class ResumeGcPlan:
    """The consequences of ending the suspension of garbage collection that follows a restore."""

    instance_id: str
    suspended_ms: int
    """The start of the suspension, in epoch milliseconds."""
    risks: tuple[str, ...]
    """Descriptions of the ledgers that bookies would delete, and of the bookies that have not reported."""
    warning: str | None
    """A risk that ledger ids are issued twice, if the store has one."""
    report: RollForwardReport | None = field(default=None, compare=False)
    """The result of rolling forward, if that has finished."""
    expiring: tuple[Expiring, ...] = field(default=(), compare=False)
    """The records that retention is about to delete, if the restore has rolled forward."""


def _namespaces(client: BookKeeper, report: RollForwardReport) -> list[Streams]:
    from ...streams.operations import Streams

    return [
        Streams(client, client.context.driver.tree, path, None, None, AsyncExitStack()) for path in report.namespaces
    ]


class Backups(Operations):
    """Backup and restore. These operations also work with `metadata_only`."""

    @operation
    async def backup(
        self, path: FilePath, *, namespaces: Sequence[str] | None = None, progress: ProgressCallback = ignore
    ) -> BackupInfo:
        """Write the cluster's metadata to a file. The cluster may be running.

        `namespaces` are the paths of the stream namespaces to include; by default the whole store is searched for them.
        An earlier backup of this cluster at `path` is replaced atomically, and survives a failure or cancellation.

        Raises `BackupError` if `path` holds anything else or a namespace is missing, and `OSError` if writing fails.
        """
        from ...metadata.cluster_state.backup_file import Header
        from .export import write_backup
        from .files import as_path, check_destination, replace_backup
        from .namespaces import select_namespaces

        runtime, destination = self._context.runtime, as_path(path).resolve()
        if not isinstance(namespaces, list | tuple | None) or not all(isinstance(n, str) for n in namespaces or ()):
            wrong_type("namespaces", "a list of paths", namespaces)
        instance_id = await self._instance_id()
        header = Header(instance_id=instance_id, time_ms=runtime.wall_ms(), layout=await self._driver.layout.read())
        check_destination(destination, instance_id)
        included, skipped = await select_namespaces(self._driver.tree, self._context.uri, instance_id, namespaces)
        write = partial(write_backup, self._driver, header, included, progress=progress)
        return replace(await replace_backup(runtime, destination, write), skipped_namespaces=tuple(skipped))

    @operation
    async def plan_restore(self, path: FilePath, *, backup_directories: Sequence[FilePath] = ()) -> RestorePlan:
        """Verify a backup file, and check that this metadata store can take it. Changes nothing.

        A directory of rotating backups also has the latest revocations of ACLs and users. The restore repeats those in
        the file's own directory and in `backup_directories`, however old the file is.

        Connect with `metadata_only=True`, because a client cannot connect to an empty store. Raises `BackupError` if
        the file is missing or damaged, or if the store holds ledgers, bookies or another incomplete restore.
        """
        from .access import read_access_copy
        from .files import as_path, open_verified
        from .restore import check_target

        uri = self._context.uri
        parse_service_uri(uri)  # namespaces record it, and a client that was given a driver has none
        if not isinstance(backup_directories, list | tuple):
            wrong_type("backup_directories", "a list of paths", backup_directories)
        file = as_path(path).absolute()
        directories = (file.resolve().parent, *(as_path(each).absolute() for each in backup_directories))
        async with open_verified(self._context.runtime, path) as (_, backup):
            read_access_copy(self._context.runtime.files, map(str, directories), backup.instance_id)
            replaced, kept = await check_target(self._driver, uri, backup)
            return RestorePlan(file, backup, uri, replaced, kept, directories)

    @operation
    async def restore(
        self, plan: RestorePlan, *, roll_forward: bool = True, progress: ProgressCallback = ignore
    ) -> RestoreResult:
        """Load the backup of a plan from `plan_restore`, and suspend garbage collection.

        With `roll_forward`, streams get their newer segments back before their next writer starts.

        After a failure or cancellation, clients and bookies refuse the store until this is run again. Raises
        `StalePlanError` if the file or the store has changed, and `BackupError` as `plan_restore` does.
        """
        from ...streams.catalog.receipts import certain_ms
        from .access import read_access_copy
        from .files import open_verified
        from .restore import check_target, restore

        if not isinstance(plan, RestorePlan):
            wrong_type("the plan", "a RestorePlan from plan_restore", plan)
        runtime, uri = self._context.runtime, self._context.uri
        async with open_verified(runtime, plan.path) as (file, backup):
            if backup != plan.backup or uri != plan.uri:
                raise StalePlanError(f"the plan is for other contents of {plan.path}, or another store; plan again")
            found, kept = await check_target(self._driver, uri, backup)
            if found != RESTORING + backup.sha256 and (found, kept) != (
                plan.replaced_instance_id,
                plan.kept_namespaces,
            ):
                raise StalePlanError(f"{uri} has changed since the restore was planned; plan again")
            access = read_access_copy(runtime.files, map(str, plan.backup_directories), backup.instance_id)
            loading = restore(
                runtime, self._driver, uri, file, backup, progress, roll_forward=roll_forward, access=access
            )
            kept = tuple(await loading)
        is_recent = abs(runtime.wall_ms() - backup.time_ms) <= certain_ms()
        has_receipts = is_recent and backup.format_level >= LEVEL_WITH_RECEIPTS
        return RestoreResult(kept, self._driver.restores.id_warning, not (roll_forward and has_receipts))

    @operation
    async def roll_forward(self, *, force: bool = False) -> RollForwardReport | None:
        """Put the segments that are newer than a restored backup back into their streams, unless a client already has.

        Returns the report, or None if no restore rolls forward or garbage collection has resumed. Raises
        `MetadataError` while a bookie has not reported or does not respond. `force` goes on without the bookies that
        are down or have not reported, and gives up the records that only they hold, or that no bookie can read.

        In a cluster with a bucket, it waits up to a minute for autorecovery to import the uploads, and then raises
        `MetadataError`, also with `force`.
        """
        from ...restoring.roll_forward import absent_bookies, read_report, roll_forward

        records = RestoreRecords(self._driver, await self._instance_id())
        if (state := await records.roll_forward_state()) and not state.value.done:
            await self._await_import(records)
            async with self._connected() as client:
                await roll_forward(client, without=await absent_bookies(self._driver, records) if force else None)
        return await read_report(records)

    @operation
    async def plan_resume_gc(self) -> ResumeGcPlan | None:
        """Report what bookies would delete if garbage collection resumed. Return None if it is not suspended.

        If all bookies have reported, a restore that has yet to roll forward does so first.
        """
        records = RestoreRecords(self._driver, await self._instance_id())
        status = await records.status()
        if status and status.awaits_bucket:
            await self._await_import(records)
            status = await records.status()
        if status and status.rolling and not status.unreported and not status.awaits_bucket:
            with suppress(MetadataError, StreamError):  # the plan then lists the ledgers as at risk
                await self.roll_forward()
        for _ in range(REPORT_POLLS):
            if not (status := await records.status()) or not (status.rolling and status.rolling.done):
                break
            if not any(each.awaits_roll_forward for each in status.reports.values()):
                break
            await asyncio.sleep(REPORT_POLL_SECONDS)
        return (found := await self._suspension()) and found[0]

    @operation
    async def resume_gc(self, plan: ResumeGcPlan, *, force: bool = False) -> None:
        """Let bookies delete ledgers again after a restore. Does nothing if they already may.

        Raises `UnsafeOperationError` if the plan has risks and `force` is not set, and `StalePlanError` if there is a
        risk or a later restore that the plan does not cover. Even with `force`, it raises `UnsafeOperationError` until
        the uploads in the cluster's bucket are imported.
        """
        from ...autorecovery.tiering.switching import refuse_drill
        from ...streams.retention.policies import StreamPolicy

        if not isinstance(plan, ResumeGcPlan):
            wrong_type("the plan", "a ResumeGcPlan from plan_resume_gc", plan)
        if (found := await self._suspension()) is None:
            return
        now, version = found
        refuse_drill(await RestoreRecords(self._driver, plan.instance_id).tier.read(), "let retention delete anything")
        if replace(now, risks=plan.risks) != plan or not set(now.risks) <= set(plan.risks):
            raise StalePlanError(f"the data at risk in {self._context.uri} has changed meanwhile; review it again")
        if await RestoreRecords(self._driver, plan.instance_id).awaits_import():
            raise UnsafeOperationError(
                f"the bucket may hold the only copies of ledgers, in uploads that the metadata lacks; {BUCKET_REMEDY}"
            )
        if now.risks and not force:
            raise UnsafeOperationError(f"{'; '.join(now.risks)}: save this data, then pass force=True")
        await RestoreRecords(self._driver, plan.instance_id).resume_gc(version)
        if now.report and now.report.namespaces:
            async with self._connected() as client:
                for each in _namespaces(client, now.report):  # the ledgers of repeated deletions
                    await each.context.receipts(StreamPolicy()).expire(1)

    async def _await_import(self, records: RestoreRecords) -> None:
        """Give autorecovery time to import the bucket's uploads, unless something is known to hinder it."""
        from ...autorecovery.tiering.status import read_status

        for _ in range(IMPORT_POLLS):
            if not await records.awaits_import():
                return
            tier = await read_status(self._driver, self._context.runtime.wall_ms())
            if tier is None or not tier.workers or tier.problems:
                return
            await asyncio.sleep(IMPORT_POLL_SECONDS)

    @asynccontextmanager
    async def _connected(self) -> AsyncIterator[BookKeeper]:
        context = self._context
        async with AsyncExitStack() as opened:
            yield context.connected_client or await opened.enter_async_context(
                connect(context.uri, config=context.settings.system_client_settings(), runtime=context.runtime)
            )

    async def _expiring(self, report: RollForwardReport | None) -> tuple[Expiring, ...]:
        from ...restoring.expiring import find_expiring

        if report is None or not report.namespaces:
            return ()
        async with self._connected() as client:
            found = [await find_expiring(each, {*report.uncertain}) for each in _namespaces(client, report)]
        return tuple(each for some in found for each in some)

    async def _suspension(self) -> tuple[ResumeGcPlan, int] | None:
        """Return the current plan for resuming garbage collection, and the version of the record that suspends it."""
        from ...restoring.roll_forward import read_report

        instance_id = await self._instance_id()
        if (status := await RestoreRecords(self._driver, instance_id).status()) is None:
            return None
        risks = status.risks()
        if status.rolling and status.rolling.needs_review and not status.rolling.done:
            risks.append("streams lack their newest segments until `bookkeeper metadata roll-forward` has succeeded")
        report = await read_report(RestoreRecords(self._driver, instance_id))
        if report and report.may_lack_commits and report.unpublished:
            risks.append(f"Spark may have committed {len(report.unpublished):,} staged ledgers that no stream has now")
        expiring = await self._expiring(report)
        risks += [
            f"{each.name} in {each.namespace} loses records under settings that may be outdated"
            for each in expiring
            if each.uncertain
        ]
        plan = ResumeGcPlan(instance_id, status.hold.value.time_ms, tuple(risks), status.id_warning, report, expiring)
        return plan, status.hold.version

    async def _instance_id(self) -> str:
        if not await self._driver.admin.exists():
            raise NotInitialized(f"there is no cluster at {self._context.uri}; check the address")
        return await self._driver.admin.instance_id() or ""
