"""Disables one safeguard in every process of a campaign."""

import os
from unittest import mock

VARIABLE = "CHAOS_REVERT"


def _returning(value):
    async def replacement(*arguments, **options):
        return value

    return replacement


REVERTS = {
    "fresh-reads": {
        "metadata.zookeeper.session.client.ZooKeeper._catch_up": _returning(None),
        "streams.recovery.refuse_missing_ledger": lambda segment: None,
    },
    "empty-bookie": {"bookie.bookie.protect": _returning(0)},
    "cluster-identity": {
        "metadata.identity.ClusterPin.check": lambda self, found: None,
        "metadata.zookeeper.registration.ZooKeeperRegistry._follow_instance": _returning(None),
        "bookie.storage.collection.store_guard.StoreGuard.allows_deletion": _returning(True),
    },
}


def apply():
    if name := os.environ.get(VARIABLE):
        for target, replacement in REVERTS[name].items():
            mock.patch(f"bookkeeper.{target}", replacement).start()
