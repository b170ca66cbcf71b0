"""Decides when a committed revocation is safe from restores, and waits for that (spec metadata §12.13).

A restore repeats a revocation from its receipt, or from the copy of the list that each machine keeps beside its
backups. A receipt alone is not enough where a profile has the role `write`, whose holder can delete or overwrite it.
A new site has neither, so a cluster with a bucket also waits for the copy there (spec sites §3).
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING

from ..client.context import Store
from ..errors import ServiceUnavailable
from ..metadata.cluster_state.access_copies import AccessCopyRecords
from ..metadata.cluster_state.backup_status import read_statuses
from ..metadata.cluster_state.profile_list import StoredProfiles
from ..metadata.cluster_state.tier_config import Ownership, StoredTierConfig, TierConfig, TierState
from ..runtime.tasks import both
from ..security.access import Role

if TYPE_CHECKING:
    from ..streams.context import NamespaceContext

COPY_SECONDS = 20.0
"""The longest wait for the copies. It outlasts the session of a killed machine, and ends before a Kafka client's
request times out, both with default settings."""

OPTIONAL_COPY_SECONDS = 2.0
"""The same wait if the receipt is enough. The copies still help, because they outlast it."""


class UnsavedRevocation(ServiceUnavailable):
    """A revocation is in effect, but a restore of the metadata could still undo it."""


async def save_revocation(context: NamespaceContext, path: str, write_id: int, *, has_receipt: bool) -> bool:
    """Return True once a restore keeps the revocations in a version of the list at `path`. Raises `UnsavedRevocation`.

    Returns False while a restore has yet to roll forward. Its operator repeats revocations before any server runs.
    """
    if not await _is_in_cluster_store(context, path, write_id):  # no backup of the cluster has such a namespace
        return True
    driver = context.client.context.driver
    directory = await driver.cluster_directory()
    records = AccessCopyRecords(driver.tree, directory)
    await records.request(context.path)
    profiles = await StoredProfiles(driver.tree, directory).read()
    has_writers = any(each.role == Role.WRITE for each in profiles.certificates)
    is_safe = has_receipt and not has_writers
    tier = StoredTierConfig(driver.tree, directory)
    if await context.gate.check():
        await _refuse_in_new_site(tier)
        return is_safe
    await both(
        _await_copies(driver, records, path, write_id, has_receipt=has_receipt, is_safe=is_safe),
        _await_bucket(tier, path, write_id),
    )
    return True


async def _refuse_in_new_site(stored: StoredTierConfig) -> None:
    config = await stored.read()
    if config is not None and config.recovery is not None:
        raise UnsavedRevocation(
            "this site is about to get the ACLs and users from the bucket, which would undo the revocation: repeat "
            "it after `bookkeeper metadata roll-forward`",
            maybe_applied=True,
        )


async def _await_copies(
    driver: Store, records: AccessCopyRecords, path: str, write_id: int, *, has_receipt: bool, is_safe: bool
) -> None:
    expects_copies = not is_safe and bool(await read_statuses(driver.unwrapped))
    behind: list[str] = []
    with suppress(TimeoutError):
        async with (
            asyncio.timeout(OPTIONAL_COPY_SECONDS if is_safe else COPY_SECONDS),
            aclosing(records.watch_statuses()) as updates,
        ):
            async for statuses in updates:
                behind = sorted({each.host for each in statuses if not each.has(path, write_id)})
                if statuses and not behind:
                    return
                if not statuses and not expects_copies:
                    break
    if not is_safe:
        raise UnsavedRevocation(_explanation(behind, has_receipt=has_receipt), maybe_applied=True)


async def _await_bucket(stored: StoredTierConfig, path: str, write_id: int) -> None:
    """Return once the bucket has this version of a list, or if no site can start from a bucket of this cluster."""

    def is_saved(config: TierConfig | None) -> bool:
        if config is None or config.state is not TierState.ENABLED or config.ownership is Ownership.DRILL:
            return True
        return config.access_ids.get(path, 0) >= write_id

    if is_saved(await stored.read()):
        return
    with suppress(TimeoutError):
        async with asyncio.timeout(COPY_SECONDS), aclosing(stored.watch()) as configs:
            async for config in configs:
                if is_saved(config):
                    return
    raise UnsavedRevocation(
        "the revocation is in effect, but the bucket lacks it, so a recovery of the site could undo it. "
        "See `bookkeeper tier status`, and repeat the change",
        maybe_applied=True,
    )


async def _is_in_cluster_store(context: NamespaceContext, path: str, write_id: int) -> bool:
    """Return whether the cluster's store has this list. A namespace that was opened by its address has a connection of
    its own, which may lead to the same store under another name."""
    in_cluster = await context.client.context.driver.tree.get(path, fresh=True)
    latest = await context.tree.get(path, fresh=True)
    return in_cluster is not None and latest is not None and write_id <= in_cluster.write_id <= latest.write_id


def _explanation(behind: list[str], *, has_receipt: bool) -> str:
    receipt = "a profile with the role write can delete its receipt" if has_receipt else "no bookies have its receipt"
    if behind:
        copies = f"the backups on {', '.join(behind)} lack it"
        remedy = "Check the nodes there"
    else:
        copies = "no node or `bookkeeper metadata backup --every` of this release is running to save it"
        remedy = "Start one" if has_receipt else "Start one, or the bookies"
    return (
        f"the revocation is in effect, but a restore of the metadata could undo it: {receipt}, and {copies}. "
        f"{remedy}, and repeat the change"
    )
