"""The cluster that a destructive command works on: named before the prompt, and checked again after it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from ..errors import CorruptMetadata, MetadataError, NoSuchLedger, NotInitialized
from ..metadata.api import MetadataDriver
from ..metadata.ledger_metadata import LedgerMetadata, same_ledger
from ..metadata.update import remove_ledger
from ..runtime import Runtime
from .output import execute, remark
from .session import store_of
from .settings import ClusterOptions


@dataclass(frozen=True)
class Target:
    """A cluster as it was found before the user confirmed."""

    cluster: ClusterOptions
    exists: bool
    instance_id: str | None

    def __str__(self) -> str:
        return f"the cluster at {self.cluster.address()} (instance id {self.instance_id})"

    async def verify(self, driver: MetadataDriver) -> None:
        """Raise `MetadataError` unless the store still holds this cluster."""
        if await _found(self.cluster, driver) != self:
            raise MetadataError(f"{self} was replaced while this command ran; nothing was changed")

    def run(self, work: Callable[[MetadataDriver], Awaitable[Any]]) -> Any:
        """Run `work` on this cluster's store and return its result."""

        async def main(runtime: Runtime) -> Any:
            async with store_of(self.cluster, runtime) as driver:
                await self.verify(driver)
                return await work(driver)

        return execute(main)


class LedgerTargets:
    """Ledgers as they were found before the user confirmed their deletion."""

    def __init__(self, target: Target, ledger_ids: Sequence[int]) -> None:
        self._ledger_ids = ledger_ids
        self._found: dict[int, LedgerMetadata] = {}
        target.run(self._read)

    async def _read(self, driver: MetadataDriver) -> None:
        for ledger_id in self._ledger_ids:
            with suppress(NoSuchLedger, CorruptMetadata):
                self._found[ledger_id] = (await driver.ledgers.read(ledger_id, fresh=True)).value

    def _was_found(self, record: LedgerMetadata) -> bool:
        return record.ledger_id in self._found and same_ledger(self._found[record.ledger_id], record)

    async def delete(self, driver: MetadataDriver) -> None:
        """Raises `MetadataError` at an id that now belongs to another ledger."""
        for ledger_id in self._ledger_ids:
            if not await remove_ledger(driver.ledgers, ledger_id, self._was_found):
                raise MetadataError(f"ledger {ledger_id} was created while this command ran, so it is kept")


def announce(cluster: ClusterOptions, what: str, *, required: bool = True, create: bool = False) -> Target:
    """Find the cluster and print `what` the command is about to change in it, also with --force.

    `required`: end the command if the store has no cluster. `create`: create a missing store.
    """
    address = cluster.target()

    async def main(runtime: Runtime) -> Target:
        async with store_of(cluster, runtime, create=create) as driver:
            if required:
                await require_cluster(driver, address)
            return await _found(cluster, driver)

    target: Target = execute(main)
    if target.exists:
        remark(f"target: {what} in {target}")
    return target


async def require_cluster(driver: MetadataDriver, address: str) -> None:
    """Raise `NotInitialized` if the store has no cluster."""
    if not await driver.admin.exists():
        raise NotInitialized(
            f"there is no cluster in the metadata store {address}: check the URI, or create one with "
            "`bookkeeper shell initnewcluster`"
        )


async def _found(cluster: ClusterOptions, driver: MetadataDriver) -> Target:
    exists = await driver.admin.exists()
    return Target(cluster, exists, await driver.admin.instance_id() if exists else None)
