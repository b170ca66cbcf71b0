"""Runs autorecovery: a replication worker and a candidate for auditor (spec autorecovery-admin §1, §6).

Any number of processes may run it, beside bookies or in them. Locks in the metadata store divide the work.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from ..client.client import BookKeeper, connect
from ..config import ServerConfiguration
from ..errors import BKError, ConfigurationError, LayoutMismatch, MetadataError
from ..metadata import configured_service_uri, open_driver
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.session_record import SessionRecord
from ..runtime import Runtime, TaskScope
from ..runtime.tasks import first_completed, guarded
from ..types import BookieId
from .auditor import RETRY_SECONDS, Auditor
from .copying.pace import Pace
from .demotion import Demotion
from .racks import keep_publishing_racks
from .rebalancing.relief import Relief
from .repair import repair_with
from .tiering.leader import NewPointKeeper
from .tiering.service import Tiering
from .worker import ReplicationWorker

log = logging.getLogger(__name__)

SESSION_RECORD_SECONDS = 5.0


def session_owner(own: BookieId) -> str:
    """Return the name under which an autorecovery process publishes its session record."""
    return f"autorecovery {own}"


class AutoRecovery:
    """The auditor candidate and replication worker of one process. The caller owns the open `driver` and `client`."""

    def __init__(
        self,
        runtime: Runtime,
        config: ServerConfiguration,
        own: BookieId,
        driver: MetadataDriver,
        client: BookKeeper,
        new_points: NewPointKeeper | None = None,
    ) -> None:
        """Set up the replication worker. `own` is this process's name in the auditor election.

        Without `new_points`, this process takes no recovery points.
        """
        self._runtime = runtime
        self._config = config
        self._own = own
        self._driver = driver
        self._client = client
        self.pace = Pace(runtime, config.replicationRateByBytes, config.replicationTimeShare)
        self.repair = repair_with(runtime, config, driver, client, pace=self.pace)
        self.worker = ReplicationWorker(runtime, config, driver, client, self.repair)
        self.tiering = Tiering(driver, client, own, new_points)
        self.auditor: Auditor | None = None
        """The auditor, while this process is elected."""
        self.running = False
        self._relief = Relief(config, driver, client)
        self._vote_changes = 0
        machine = config.machineId if config.demoteSlowMachines else None
        self._demotion = Demotion(driver, client, machine) if machine else None

    @property
    def driver(self) -> MetadataDriver:
        return self._driver

    @property
    def client(self) -> BookKeeper:
        return self._client

    def reconfigure(self, config: ServerConfiguration) -> None:
        """Apply new limits on the rate of re-replication while running."""
        self.pace.set_limits(config.replicationRateByBytes, config.replicationTimeShare)

    async def run(self) -> None:
        """Run the replication worker and take part in the auditor election, until cancelled. Both pause while this
        machine is demoted."""
        self.running = True
        try:
            if self._demotion is None:
                await self._work()
            else:
                await first_completed([self._demotion.run(), self._work_unless_demoted(self._demotion)])
        finally:
            self.running = False

    async def _work_unless_demoted(self, demotion: Demotion) -> None:
        while True:
            await first_completed([self._work(), demotion.until(demoted=True)])
            log.warning("this machine is demoted, so it leaves repairs and audits to the others")
            await demotion.until(demoted=False)

    async def _work(self) -> None:
        tasks = TaskScope(self._runtime, "autorecovery")
        try:
            tasks.spawn(self._stand_for_election(), name="election")
            tasks.spawn(self.tiering.run(), name="tiering")
            await self.worker.run()
        finally:
            await tasks.close()

    async def run_until_restore(self) -> None:
        """Run autorecovery until a restore of the metadata store may have brought back this session's released locks or
        votes. The caller must then close the driver."""

        def state() -> bytes:
            return b"%d %d" % (self.worker.lock_changes + self._relief.lock_changes, self._vote_changes)

        record = SessionRecord(self._driver, session_owner(self._own), state, SESSION_RECORD_SECONDS)
        tasks = TaskScope(self._runtime, "autorecovery session")
        try:
            work = [tasks.spawn(self.run(), name="autorecovery"), tasks.spawn(record.keep(), name="session record")]
            done, _ = await asyncio.wait(work, return_when=asyncio.FIRST_COMPLETED)
            for task in work:
                if task in done:
                    task.result()
        finally:
            await tasks.close()

    async def _stand_for_election(self) -> None:
        while True:
            with guarded("election of the auditor"):
                try:
                    await self._serve_a_term()
                except MetadataError as error:
                    log.warning("the auditor election failed: %s; retrying", error)
            await asyncio.sleep(RETRY_SECONDS)

    async def _serve_a_term(self) -> None:
        """Wait to be elected, then run the auditor until the leadership is lost."""
        self._vote_changes += 1
        leadership = await self._driver.auditor.campaign(self._own)
        self._vote_changes += 1
        log.info("%s is the auditor", self._own)
        self.auditor = Auditor(self._runtime, self._config, self._driver, self._client, self.repair)
        tasks = TaskScope(self._runtime, "term")
        try:
            tasks.spawn(_keep_auditing(self.auditor), name="auditor")
            tasks.spawn(self._relief.run(), name="relief")
            if self._config.publishMachinesAsRacks:
                tasks.spawn(keep_publishing_racks(self._driver, self._client), name="machines as racks")
            await leadership.lost.wait()
            log.warning("%s is no longer the auditor", self._own)
        finally:
            self.auditor = None
            await tasks.close()
            await leadership.resign()
            self._vote_changes += 1


async def _keep_auditing(auditor: Auditor) -> None:
    """Restart an auditor that fails, because no other can be elected while this process is the leader."""
    while True:
        with guarded("auditor"):
            await auditor.run()
        await asyncio.sleep(RETRY_SECONDS)


@asynccontextmanager
async def connected(
    runtime: Runtime, config: ServerConfiguration, uri: str = ""
) -> AsyncIterator[tuple[MetadataDriver, BookKeeper]]:
    """Open a driver and a client that share one session, at `uri` or else at the configured address.

    Raises `MetadataError`, `BKError`, `ConfigurationError`.
    """
    settings = config.system_client_settings()
    driver = open_driver(uri or configured_service_uri(config), runtime, settings)
    async with connect(config=settings, runtime=runtime, driver=driver) as client:
        yield driver, client


async def run_autorecovery(
    runtime: Runtime,
    config: ServerConfiguration,
    own: BookieId,
    begins: Callable[[AutoRecovery], None] = lambda _: None,
    new_points: NewPointKeeper | None = None,
) -> None:
    """Run autorecovery until cancelled, retrying while the store is unreachable. Calls `begins` at each start.

    Raises `ConfigurationError` if it can never start. After one start, every error is retried.
    """
    started = False
    fatal: ConfigurationError | None = None
    while True:
        with guarded("autorecovery"):
            try:
                async with connected(runtime, config) as (driver, client):
                    autorecovery = AutoRecovery(runtime, config, own, driver, client, new_points)
                    begins(autorecovery)
                    started = True
                    await autorecovery.run_until_restore()
                    log.warning("the metadata store may have gone back to an earlier state: starting a new session")
                    continue
            except (MetadataError, BKError, ConfigurationError) as error:
                permanent = (ConfigurationError, LayoutMismatch)
                if not started and (isinstance(error, permanent) or isinstance(error.__cause__, permanent)):
                    fatal = ConfigurationError(f"cannot start autorecovery: {error}")
                else:
                    log.warning("cannot start autorecovery: %s; retrying", error)
        if fatal is not None:
            raise fatal
        await asyncio.sleep(RETRY_SECONDS)
