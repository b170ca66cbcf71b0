"""Forms a cluster's etcd: once at its creation, and again only when an operator recovers it (spec cluster §1).

Both fill a new single member that no other machine can reach. One write of the machine's record then makes it the
node's member. An interruption before that write leaves the node as it was.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from ...administration.admin import Admin, admin_for
from ...administration.backup.directory import choose_backup
from ...administration.backup.files import newest_backup, verify_backup
from ...administration.context import AdminContext
from ...administration.progress import ProgressCallback
from ...config import ServerConfiguration
from ...errors import BookKeeperError, ConfigurationError, ServiceUnavailable, UnsafeOperationError, text_of
from ...metadata import open_driver
from ...metadata.cluster_state.backup_file import BackupError
from ...runtime import Runtime
from ...runtime.ports import HOST, free_port
from ...security.cluster_ca import ClusterCa
from ...sites.starting import write_site_backup
from ...sites.takeover import SiteRequest
from ..certificates import NodeCertificates
from ..directory import NodeDirectory
from ..join_file import JoinFile
from .process import EtcdProcess
from .program import Program
from .registry import ACTIVE, ADDRESS, ADDRESSES, CALL_SECONDS, CLUSTER, CLUSTER_RECORD, STATES, ClusterRecord, Registry
from .storage import MemberStorage

START_SECONDS = 600.0


@dataclass(frozen=True)
class _PrivateEtcd:
    member: int
    registry: Registry
    admin: Admin


class Former:
    """Works in the directory of a stopped node. Methods raise `BookKeeperError` or `OSError`."""

    def __init__(self, runtime: Runtime, path: Path, say: Callable[[str], None], progress: ProgressCallback) -> None:
        self._runtime = runtime
        self._directory = NodeDirectory(runtime.files, path)
        self._work = self._directory.etcd / "forming"
        self._say = say
        self._progress = progress
        self._program = Program.find(runtime.environ())

    async def create(
        self, hosts: Sequence[str], etcd_port: int, out: Path, source: Path | SiteRequest | None
    ) -> list[Path]:
        """Form a cluster on the first of `hosts`, and return the join files that were written to `out`.

        Its metadata comes from a backup, or from a bucket. Without a `source`, it is empty.
        """
        backup = source if isinstance(source, Path) else None
        directory = self._directory

        def refuse_member() -> None:
            if directory.machine_record.exists():
                raise UnsafeOperationError(
                    f"{directory.path} belongs to a cluster already: start its node, and get further join files from "
                    "`bookkeeper cluster invite`"
                )

        refuse_member()  # first, so that nobody stops a running node for the lock
        with self._locked():
            refuse_member()
            record = directory.read_record()
            if backup is None and (record or directory.has_backups()):
                remedy = "use an empty directory" if source else "pass --restore with a new backup"
                raise UnsafeOperationError(f"{directory.path} has a node's data: {remedy}")
            if record and record.address not in (None, hosts[0]):
                raise ConfigurationError(f"the node in {directory.path} is at {record.address}: name that host first")
            chosen = self._newest([backup]) if backup else None
            join = replace(self._secret(), host=hosts[0], hosts=tuple(hosts), etcd_port=etcd_port)
            files = {each.path_in(out): each for each in (replace(join, host=host) for host in hosts)}
            storage = MemberStorage(self._runtime.files, directory, join)
            await self._check_name(join)
            for path, each in files.items():
                each.write(path, replace=True)
            if isinstance(source, SiteRequest):  # last, because it makes the earlier site read-only
                chosen = await write_site_backup(self._runtime, source, len(hosts), self._work / "site", self._say)
            await self._form(join, storage, chosen)
        return [*files]

    async def recover(self, join: JoinFile, backups: Sequence[Path], *, use_member: bool) -> None:
        """Form the cluster again from the newest of `backups`, by default the node's own, and its member's data."""
        with self._locked():
            storage = MemberStorage(self._runtime.files, self._directory, join)
            storage.create()
            join = join.knowing(storage.record.addresses)
            join = replace(join, hosts=tuple(dict.fromkeys([join.host, *storage.record.hosts])))
            await self._check_name(join)
            await self._require_stopped(join)
            self._work.mkdir(0o700, exist_ok=True)
            if not storage.record.member_version:  # an earlier run may have ended just after its commit
                storage.set_aside_unused()
            sources = [*backups]
            if use_member and storage.has_log(storage.last_served):
                sources.append(await self._back_up_member(join, storage))
            if not backups and self._directory.has_backups():
                try:
                    sources.append(choose_backup(self._runtime.files, str(self._directory.backups)).path)
                except BackupError as error:
                    if not sources:
                        raise BackupError(f"{error}. The option for that is --backup") from None
                    self._say(f"not using {self._directory.backups}: {error}")
            if not sources:
                raise ConfigurationError(
                    f"{self._directory.path} has neither etcd's data nor a backup: run this on a machine that has, "
                    "or pass --backup"
                )
            await self._form(join, storage, self._newest(sources))

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Keep the node out. Files that root creates go to the directory's owner, who will run the node."""
        directory = self._directory
        with directory.locked():
            try:
                yield
            finally:
                owner = directory.path.stat()
                for top in (directory.etcd, directory.conf) if os.geteuid() == 0 != owner.st_uid else ():
                    for path in (top, *top.rglob("*")) if top.exists() else ():
                        os.lchown(path, owner.st_uid, owner.st_gid)

    def _secret(self) -> JoinFile:
        """Return a new cluster's id and CA. They are kept, so that a repeated run can overwrite its join files."""
        path = self._work / "cluster.join"
        if not path.exists():
            self._directory.etcd.mkdir(0o700, exist_ok=True)
            self._work.mkdir(0o700, exist_ok=True)
            JoinFile(str(self._runtime.uuid()), "", (), 0, ClusterCa.create().encode()).write(path)
        return JoinFile.read(path)

    async def _check_name(self, join: JoinFile) -> None:
        try:
            await self._runtime.network.resolve(join.address)
        except OSError:
            raise ConfigurationError(f"cannot resolve {join.address}, which must be this machine: check DNS") from None

    async def _require_stopped(self, join: JoinFile) -> None:
        async def listens(host: str) -> str | None:
            with suppress(OSError):
                async with asyncio.timeout(CALL_SECONDS):
                    (await asyncio.open_connection(join.address_of(host), join.etcd_port + 1))[1].close()
                    return host
            return None

        if running := [*filter(None, await asyncio.gather(*map(listens, join.hosts)))]:
            raise UnsafeOperationError(
                f"etcd is running on {', '.join(running)}: if `bookkeeper cluster status` responds, the cluster needs "
                "no recovery. Otherwise stop every node first"
            )

    def _newest(self, sources: Sequence[Path]) -> Path:
        files = []
        for source in sources:
            choice = choose_backup(self._runtime.files, str(source)) if source.is_dir() else None
            for notice in choice.notices if choice else ():
                self._say(notice)
            found, record = choice.info if choice else verify_backup(source), self._directory.read_record()
            if record and record.instance_id != found.instance_id:
                raise ConfigurationError(f"{source} is a backup of another cluster than that of {self._directory.path}")
            files.append(choice.path if choice else source)
        newest = newest_backup(files)
        self._say(f"restoring {'the data of the surviving member' if newest.parent == self._work else newest}")
        return newest

    async def _back_up_member(self, join: JoinFile, storage: MemberStorage) -> Path:
        """Export a copy of the member's data. The original stays able to rejoin its old peers."""
        self._program.check(storage.record.cluster_version, storage.record.member_version)
        copy, backup = self._work / "survivor", self._work / "survivor.backup"
        storage.remove(copy)
        backup.unlink(missing_ok=True)
        try:
            await asyncio.to_thread(shutil.copytree, storage.last_served, copy)
            async with self._private_etcd(join, copy, "--force-new-cluster") as etcd:
                await etcd.admin.backup(backup, progress=self._progress)
        except BookKeeperError as error:
            raise UnsafeOperationError(
                f"cannot read this machine's etcd ({text_of(error)}): pass --backups-only to recover without it"
            ) from None
        finally:
            storage.remove(copy)
        return backup

    async def _form(self, join: JoinFile, storage: MemberStorage, backup: Path | None) -> None:
        files, data = self._runtime.files, self._work / "data"
        generation = max(storage.record.generation + 1, self._runtime.wall_ms())  # the record may be lost or behind
        storage.remove(data)
        async with self._private_etcd(join, data, f"--initial-cluster-token={self._runtime.uuid()}") as etcd:
            if backup is None:
                await etcd.admin.cluster.create()
            else:
                plan = await etcd.admin.plan_restore(backup, backup_directories=[self._directory.backups])
                await etcd.admin.restore(plan, progress=self._progress)
                if plan.backup.bucket and not backup.is_relative_to(self._work / "site"):
                    self._say(
                        f"the nodes will first import the uploads in {plan.backup.bucket}: "
                        "`bookkeeper tier status` shows when they have, and whether the bucket needs a claim"
                    )
            for host, state in storage.record.states.items():
                await etcd.registry.put(HOST, STATES + host, (ACTIVE if host == join.host else state).encode())
            for host, address in (storage.record.addresses or {}).items():
                await etcd.registry.put(HOST, ADDRESSES + host, ADDRESS.encode(address))
            await etcd.registry.put(HOST, CLUSTER, CLUSTER_RECORD.encode(ClusterRecord(join.cluster, generation)))
        files.rename(str(data), str(storage.data_of(etcd.member)))
        storage.sync_directories(etcd.member)
        unused = storage.data if storage.data != storage.last_served else None
        record = replace(storage.record, generation=generation, member=etcd.member, hosts=join.hosts)
        storage.save(replace(record, cluster_version=self._program.version[:2], member_version=()))
        if unused:
            storage.remove(unused)
        storage.set_aside_unused()
        storage.remove(self._work)

    @asynccontextmanager
    async def _private_etcd(self, join: JoinFile, data: Path, flag: str) -> AsyncIterator[_PrivateEtcd]:
        runtime, private = self._runtime, replace(join, hosts=(HOST,), etcd_port=free_port(2), addresses=None)
        certificates = NodeCertificates(runtime, self._work / "certs", join.host, join.authority)
        certificates.refresh()
        config = ServerConfiguration.from_mapping({"certsDir": str(certificates.path)})
        flags = [*certificates.etcd_flags(), "--quota-backend-bytes=-1", flag]
        command = self._program.command(join, data, {join.host: join.address}, flags, private.etcd_port)
        driver, deadline = open_driver(private.uri, runtime, config), runtime.now() + START_SECONDS
        process = await EtcdProcess.start(runtime, command, self._program.environment, logging.DEBUG)
        try:
            async with aclosing(Registry(runtime, private, config)) as registry:
                while (status := await registry.status(HOST)) is None:
                    if process.ended.done() or runtime.now() > deadline:
                        raise ServiceUnavailable(f"etcd did not start: {process.last_message}")
                    await asyncio.sleep(0.1)
                await driver.open()
                context = AdminContext(runtime, config, join.uri, driver, config.client_settings().metadataTimeoutSec)
                yield _PrivateEtcd(status.header.member_id, registry, admin_for(context))
        finally:
            await driver.close()
            await process.stop()
