"""The advice for a bucket that the cluster does not own."""

from dataclasses import replace

import pytest

import bookkeeper
from bookkeeper.autorecovery.daemon import run_autorecovery
from bookkeeper.autorecovery.tiering import switching
from bookkeeper.bucket.bucket import Bucket
from bookkeeper.cli.settings import Sources
from bookkeeper.metadata.cluster_state.tier_config import Position, Tuning, restored_config
from bookkeeper.runtime import TaskScope
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.sites.service import recovery_points
from tests.support.tiering import stored_config
from tests.support.waiting import until

from .operator import follows

pytestmark = pytest.mark.slow


@follows("bucket-contested", "bucket-taken-over", "bucket-unclaimed")
async def test_a_claim_settles_the_ownership(op, monkeypatch):
    monkeypatch.setattr(switching, "SETTLE_SECONDS", 0)
    node, runtime = await op.add(), RealRuntime()
    tasks = TaskScope(runtime, "autorecovery")
    op.stack.push_async_callback(tasks.close)
    settings = Sources(node.conf).load()
    tasks.spawn(run_autorecovery(runtime, settings, node.id, new_points=recovery_points(settings)), name="autorecovery")
    (op.root / "bucket").mkdir()
    url = (op.root / "bucket").as_uri()
    store = await op.stack.enter_async_context(op.store())
    config = await stored_config(store)
    async with bookkeeper.connect(op.uri) as client:
        await switching.enable(store, client, url, Tuning(head_seconds=0.2, round_seconds=0.1))
    await op.write()
    await op.run("tier flush")

    bucket = Bucket(runtime, url, await store.admin.instance_id())
    op.stack.push_async_callback(bucket.close)

    async def write_as_another_cluster(generations, disks=None):
        """Leave a `head` of a cluster that has since stopped."""
        nonce = runtime.uuid()
        while (stored := await bucket.read_head()).head.nonce != nonce:
            generation, sequence = stored.head.position
            position = Position(generation + generations, sequence + 1)
            head = replace(stored.head, position=position, nonce=nonce, time_ms=0, disks=disks or stored.head.disks)
            await bucket.write_head(head, stored)

    for name, generations in ("bucket-contested", 0), ("bucket-taken-over", 1):
        await write_as_another_cluster(generations)
        await (await op.advice(name)).run("tier claim")
        await op.gone(name, "read-only")

    restored = await config.update(lambda old: restored_config(url, old.position, old.tuning))
    await write_as_another_cluster(0, {node.id: "a disk that is gone"})
    advice = await op.advice("bucket-unclaimed")

    async def has_imported():
        return not (await config.read()).importing

    await until(has_imported, f"the uploads after {restored.position} are imported", pause=0.05)
    await advice.run("tier claim")
    await op.cured("bucket-failing")
