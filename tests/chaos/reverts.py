"""Disables one safeguard in every process of a campaign."""

import os
from unittest import mock

from bookkeeper.bookie.host.generations import Generations

VARIABLE = "CHAOS_REVERT"


def _finding_no_rollback():
    real = Generations.rolled_back

    async def replacement(self):
        await real(self)
        return []

    return replacement


def _returning(value):
    async def replacement(*arguments, **options):
        return value

    return replacement


REVERTS = {
    "fresh-reads": {
        "metadata.stores.zookeeper.session.client.ZooKeeper._catch_up": _returning(None),
        "streams.segments.recovery.refuse_missing_ledger": lambda segment: None,
    },
    "empty-bookie": {"bookie.bookie.protect": _returning(0)},
    "directory-identity": {"bookie.bookie.check_mounts": lambda runtime, config: []},
    "bookie-identity": {"client.wire.identity.Target.verify": lambda self, payload: True},
    "rollback-detection": {"bookie.host.generations.Generations.rolled_back": _finding_no_rollback()},
    "cluster-identity": {
        "metadata.stores.identity.ClusterPin.check": lambda self, found: None,
        "metadata.stores.zookeeper.registration.ZooKeeperRegistry._follow_instance": _returning(None),
        "bookie.storage.gc.store_guard.StoreGuard.allows_deletion": _returning(True),
        "bookie.storage.gc.store_guard.StoreGuard.keeps": lambda self, ledger_id: False,
    },
}


def apply():
    if name := os.environ.get(VARIABLE):
        for target, replacement in REVERTS[name].items():
            mock.patch(f"bookkeeper.{target}", replacement).start()
