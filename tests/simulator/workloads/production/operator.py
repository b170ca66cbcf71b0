"""A simulated operator who runs `doctor` and does what it advises, without knowing more than it says."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import aclosing, suppress

from bookkeeper.autorecovery.manual import Recovery, ledgers_of, remove_cookie
from bookkeeper.autorecovery.repair import repair_with
from bookkeeper.autorecovery.unrecoverable import Loss, Unrecoverable
from bookkeeper.bookie.host.disk_report import OTHER
from bookkeeper.client.client import BookKeeper
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import BookKeeperError
from bookkeeper.metadata.cluster_state.lost_entries import lost_entries

from ...checkers.history import Violation
from ...faults.nemesis import Nemesis
from ..simulation import Simulation
from . import commands
from .audit import Audit, Diagnosis
from .configuration import Deployment
from .maintenance import OPERATOR, REMOVE_DISK, RESTORE_DISK, Maintenance

LOSSES = "losses"

SMALL_FILES = 64 << 10
"""The bytes of cookies, labels and marks that `doctor` may count among a disk's other files."""


class Operator:
    """Follows one report of `doctor` at a time."""

    def __init__(
        self,
        sim: Simulation,
        deployment: Deployment,
        nemesis: Nemesis,
        maintenance: Maintenance,
        bk: BookKeeper,
        start_autorecovery: Callable[[], None],
    ) -> None:
        self._sim, self._cluster, self._deployment, self._nemesis = sim, sim.cluster, deployment, nemesis
        self._maintenance, self._bk, self._start_autorecovery = maintenance, bk, start_autorecovery
        self._driver, self._rng = sim.cluster.driver(OPERATOR), sim.world.rng_for("operator")
        self._repair = repair_with(bk.context.runtime, ServerConfiguration.from_mapping({}), self._driver, bk)
        self._audit = Audit(sim)
        self._rounds = 0
        self._gone: set[str] = set()

    async def follow(self, diagnosis: Diagnosis) -> None:
        """Take the steps that the warnings name. Space is bought only from the second report on."""
        self._rounds += 1
        self._sim.world.note(OPERATOR, str(diagnosis))
        advice = " ".join(each.advice for each in diagnosis.warnings.values())
        if "`bookkeeper autorecovery`" in advice:
            self._start_autorecovery()
        if "not the bookie's" in advice:
            self._check_other_files(diagnosis)
        if self._rounds > 1 and any(words in advice for words in ("add a disk", "add bookies", "add disk")):
            self._enlarge_disks(self._cluster.names)
        if self._rounds > 2 and [each.name for each in diagnosis.problems] == ["old-files"]:
            self._delete_damaged_files(diagnosis)
        for name in self._cluster.names:
            bookie = self._cluster.bookie_id(name)
            if bookie in diagnosis.snapshot.down:
                await self._bring_back(name)
            elif "`bookkeeper disks restore" in advice and bookie in diagnosis.snapshot.health:
                for root in self._directories_named(name, diagnosis):
                    await self._end_substitution(name, root)
        if f"bookkeeper {LOSSES}" in advice or self._rng.random() < 0.3:  # the command must be safe at any time
            await self._sim.on(OPERATOR, self._maintenance.terminal.repeat(LOSSES, self._accept_losses))

    def _directories_named(self, name: str, diagnosis: Diagnosis) -> list[str]:
        """The directories of a bookie that have a substitute, or old files that have stayed."""
        health = diagnosis.snapshot.health[self._cluster.bookie_id(name)]
        stayed = health.old_files if self._rounds > 1 else ()
        return [each for each in self._cluster.config(name).ledgerDirectories if each in (*health.substitutes, *stayed)]

    def _delete_damaged_files(self, diagnosis: Diagnosis) -> None:
        """Delete the unreadable old logs that `disks restore` has left, as `doctor` allows if it finds nothing else."""
        for bookie, health in diagnosis.snapshot.health.items():
            disk = self._cluster.machine(bookie.partition(":")[0]).disk
            folders = tuple(f"{folder}/" for each in health.old_files.values() for folder in each)
            for path in [path for path, inode in disk.names.items() if path.startswith(folders) and inode.bad]:
                disk.lose_file(path)

    def _check_other_files(self, diagnosis: Diagnosis) -> None:
        """Delete other programs' files. Raises `Violation` if `doctor` counts the bookie's data among them."""
        for bookie, reports in diagnosis.snapshot.disks.items():
            disk = self._cluster.machine(bookie.partition(":")[0]).disk
            for report in reports:
                volume, other = disk.volumes[disk.volume_of(report.paths[0]) or ""], report.contents.get(OTHER, 0)
                if report.full and 2 * other > report.total - report.free:
                    if other > volume.foreign + SMALL_FILES and self._rounds == 1:
                        raise Violation(f"doctor advises removing {other - volume.foreign} bytes of {bookie}'s files")
                    volume.foreign = 0

    def _enlarge_disks(self, names: list[str]) -> None:
        self._sim.world.note(OPERATOR, f"enlarges the disks of {names}")
        for name in names:
            for volume in self._cluster.machine(name).disk.volumes.values():
                volume.size *= 2

    async def _end_substitution(self, name: str, root: str) -> None:
        """Put a repaired or new disk into use, or do without a dead one."""
        maintenance = self._maintenance
        async with maintenance.stopped(name):
            if root in maintenance.dead_disks(name):
                if self._rng.random() < 0.3 and await maintenance.run(
                    name, REMOVE_DISK, commands.remove_disk(root), root
                ):
                    await maintenance.drop_from_settings(name)
                    del self._cluster.machine(name).disk.failed[root]
                    return
                maintenance.mount_new_disk(name, root)
            if not await maintenance.run(name, RESTORE_DISK, commands.restore_disk(root), root) and self._rounds > 1:
                self._enlarge_disks([name])

    async def _bring_back(self, name: str) -> None:
        """Deal with a bookie that is down. A supervisor keeps restarting it, so this is only for lasting damage."""
        maintenance, cluster = self._maintenance, self._cluster
        dead, roots = maintenance.dead_disks(name), cluster.config(name).ledgerDirectories
        if name in self._nemesis.held or (dead and len(dead) >= len(roots)):
            await self._replace_machine(name)
        elif dead:
            async with maintenance.stopped(name):
                await self._replace_disk(name, dead[0])
        elif name in maintenance.originals and not cluster.is_up(name):
            async with maintenance.stopped(name):
                await maintenance.copy_again(name)

    async def _replace_disk(self, name: str, root: str) -> None:
        """Follow "Replace a disk" in docs/deployments/replace-hardware.md, keeping the bookie's other disks."""
        self._maintenance.mount_new_disk(name, root)
        self._maintenance.configure(name, dataIntegrityChecking=True, dataIntegrityStampMissingCookies=True)

    async def _replace_machine(self, name: str) -> None:
        """Start an empty bookie at a dead one's address, perhaps after moving its replicas to a spare."""
        cluster, maintenance = self._cluster, self._maintenance
        self._nemesis.held.add(name)
        cluster.machine(name).kill()
        if len(cluster.names) > self._deployment.quorums[0] and self._rng.random() < 0.5:
            with suppress(BookKeeperError):  # the others may lack the space
                await self._sim.on(OPERATOR, self._recover(name))
        self._sim.world.note(name, "is replaced")
        self._nemesis.on_loss(name)
        cluster.format_bookie(name)
        maintenance.originals.pop(name, None)
        maintenance.configure(name, ledgerDirectories=self._deployment.ledger_directories)
        self._nemesis.held.discard(name)

    async def _recover(self, name: str) -> None:
        sources = [self._cluster.bookie_id(name)]
        recovery = Recovery(self._bk, self._repair, sources, skip_open=False, dry_run=False)
        ledger_ids = (metadata.ledger_id async for metadata in ledgers_of(self._driver, sources))
        async with aclosing(recovery.recover_all(ledger_ids)) as outcomes:
            async for _ in outcomes:
                pass
        await remove_cookie(self._driver, sources[0])
        self._sim.world.feature("shell recover")

    async def _accept_losses(self) -> None:
        """Run `losses --all --apply`, with `--gone` for the former ids that it has asked about. Raises `Violation` if
        it gives up an entry that some disk still holds."""
        ledgers = Unrecoverable(self._driver, self._bk, self._repair, sorted(self._gone))
        for ledger_id in [each.ledger_id async for each in ledgers.find()]:
            ledger = self._sim.history.ledgers.get(ledger_id)
            if ledger is None or ledger.delete_started:
                continue
            copies = self._audit.intact_copies(ledger)
            if self._deployment.victims > 1:  # the checkers now expect only what still exists
                ledger.given_up |= frozenset(range(ledger.sent)).difference(copies)
                last = max(copies, default=-1)
                ledger.acked, ledger.read_up_to = min(ledger.acked, last), min(ledger.read_up_to, last)
            try:
                with suppress(BookKeeperError):  # the command skips this ledger
                    if loss := await ledgers.accept(ledger_id):
                        former = self._maintenance.former_ids
                        self._gone.update(each for each in former if f"--gone {each}" in " ".join(loss.obstacles))
                        await self._give_up_bad_sectors(loss)
            finally:
                self._check_given_up(ledger_id, copies)

    async def _give_up_bad_sectors(self, loss: Loss) -> None:
        """Check the disks of the bookies that fail to read a ledger. If they are all in place and have bad sectors,
        run the command again for this ledger, with the `--gone` that it offers."""
        offered = re.findall(r"(\S+):\d+ fails to read entries: .* --gone (\S+)", "\n".join(loss.obstacles))
        hopeless = [each for name, disks in offered if self._has_only_bad_sectors(name) for each in disks.split(",")]
        if hopeless:
            self._sim.world.note(OPERATOR, f"gives up {hopeless} for ledger {loss.ledger_id}")
            await Unrecoverable(self._driver, self._bk, self._repair, [*self._gone, *hopeless]).accept(loss.ledger_id)

    def _has_only_bad_sectors(self, name: str) -> bool:
        disk = self._cluster.machine(name).disk
        return not disk.failed and any(inode.bad for inode in disk.names.values())

    def _check_given_up(self, ledger_id: int, copies: dict[int, str]) -> None:
        metadata = self._sim.metadata.current(ledger_id)
        for entry_id in (metadata and lost_entries(metadata)) or ():
            self._sim.world.sometimes("losses gave up an entry")
            if entry_id in copies or self._deployment.victims < 2:
                place = copies.get(entry_id, "a bookie that lost nothing")
                raise Violation(f"losses gave up entry {entry_id} of ledger {ledger_id}, which was intact on {place}")
