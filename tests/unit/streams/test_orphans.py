"""Maintenance deletes what crashed writers leave behind, and nothing else (spec streams §7.3)."""

from contextlib import AsyncExitStack, suppress

import pytest

from bookkeeper import Namespace, Orphans, open_namespace
from bookkeeper.doctor.namespaces import orphans as doctor
from bookkeeper.errors import IncorrectParameterError, NotEnoughBookiesError, NotOwnerError
from bookkeeper.metadata.cluster_state.orphan_counts import read_counts
from bookkeeper.metadata.cluster_state.restores import Hold, RestoreRecords
from bookkeeper.streams.catalog.allocation import LedgerAllocator
from bookkeeper.streams.catalog.intents import Intent, RecordedLedgers
from bookkeeper.streams.ledgers import Replication, StreamLedgers
from tests.support.dying_tree import DyingTree, Killed, lives
from tests.support.segments import segment_store


async def sweep(ns):
    return (await ns.maintain(orphan_grace=0)).orphans


async def ledgers(ns):
    return {each async for each in ns.client.list_ledgers()}


async def intents(ns):
    return (await ns.context.tree.children("/ns/.intents")).names


async def leave_ledger(ns, *entries):
    """What a writer has done if it dies right after creating a ledger."""
    async with await RecordedLedgers(
        ns.context.tree, ns.context.logs.paths("a"), ns.context.ledgers
    ).create() as ledger:
        for entry in entries:
            await ledger.append(entry)
    return ledger.id


async def test_no_ledger_is_left_wherever_a_writer_dies(ns, monkeypatch):
    """It removes an empty segment, deletes an allocated ledger and starts a segment."""
    delete, create, deleted = StreamLedgers.delete, StreamLedgers.create_marked, 0

    async def create_closed(*args):
        writer = await create(*args)
        await writer.close()
        return writer

    monkeypatch.setattr(StreamLedgers, "create_marked", create_closed)
    await ns.create("a")
    for life in lives():
        await ns.recover("a", lock_timeout=0)
        store = await segment_store(ns, "a")
        await store.start((await store.load()).max_segment + 1, 0)
        await store._allocator.allocate()
        dying = Namespace(ns.client, DyingTree(ns.context.tree, life), ns.path, None, "x", AsyncExitStack())
        with monkeypatch.context() as patch, suppress(Killed):
            patch.setattr(StreamLedgers, "delete", lambda *args, life=life: life.change(lambda: delete(*args)))
            await dying.recover("a", lock_timeout=0)
            store = await segment_store(dying, "a")
            await store.start((await store.load()).max_segment + 1, 0)
            break
        deleted += len((await sweep(ns)).deleted)
        assert await ledgers(ns) == {segment.ledger_id for segment in (await ns.info("a")).segments}
        assert await intents(ns) == ()
    assert deleted > 10


async def test_maintenance_survives_its_own_crash_at_any_step(ns):
    for life in lives():
        await leave_ledger(ns)
        with suppress(Killed):
            await sweep(Namespace(ns.client, DyingTree(ns.context.tree, life), ns.path, None, "x", AsyncExitStack()))
            break
        await sweep(ns)
        assert (await ledgers(ns), await intents(ns)) == (set(), ())


async def test_a_slow_writer_fails_instead_of_using_a_deleted_ledger(ns, monkeypatch):
    announce = LedgerAllocator._announce

    async def slowly(self, ledger):
        assert (await sweep(ns)).deleted == [ledger.id]
        await announce(self, ledger)

    with monkeypatch.context() as patch, pytest.raises(NotOwnerError):  # noqa: PT012
        patch.setattr(LedgerAllocator, "_announce", slowly)
        async with ns.open_writer("a", create=True) as writer:
            await writer.append(b"never acknowledged")
    async with ns.open_writer("a") as writer:
        await writer.append(b"x")
    assert await ns.count("a") == 1


async def test_a_first_sighting_does_not_disturb_a_writer(ns, monkeypatch):
    announce = LedgerAllocator._announce

    async def slowly(self, ledger):
        assert (await ns.maintain()).orphans.waiting == [ledger.id]
        await announce(self, ledger)

    monkeypatch.setattr(LedgerAllocator, "_announce", slowly)
    async with ns.open_writer("a", create=True) as writer:
        await writer.append(b"x")
    assert await intents(ns) == ()


async def test_other_ledgers_are_neither_deleted_nor_fenced(ns, bookies):
    other = await open_namespace("/other", client=ns.client, create=True, ledgers=bookies.uri)
    draft = await (await ns.stage("sink", 0)).open_segment("a")
    plain, writer = await ns.client.create_ledger(), await ns.open_writer("a", create=True)
    await writer.append(b"x")
    foreign, segment = await leave_ledger(other), (await ns.info("a")).segments[0].ledger_id
    await ns.context.tree.create("/ns/.intents/77", b"damaged")
    for ledger_id in (draft.ledger_id, plain.id, foreign, segment):  # as in a badly restored store
        await ns.context.tree.create(f"/ns/.intents/{ledger_id}", Intent("a", ns.context.ledgers.mark, 0).encode())
    before = await ledgers(ns)
    assert await sweep(ns) == Orphans([], [], [])
    assert (await ledgers(ns), await intents(ns)) == (before, ("77",))
    await plain.append(b"x")
    await writer.append(b"x")
    await draft.append_batch([b"x"])
    await draft.finish()
    await writer.close()
    await plain.close()


async def test_an_id_that_another_client_took_is_skipped(ns):
    taken = await ns.context.ledgers.reserve_id() + 1
    await (await ns.client.create_ledger_adv(ledger_id=taken)).close()
    ours = await leave_ledger(ns)
    assert (await sweep(ns)).deleted == [ours]
    assert await ledgers(ns) == {taken}


async def test_a_refused_creation_leaves_no_intent(ns):
    with pytest.raises(NotEnoughBookiesError):
        await RecordedLedgers(
            ns.context.tree, ns.context.logs.paths("a"), ns.context.ledgers.like(Replication(9, 9, 9), {})
        ).create()
    assert await intents(ns) == ()


async def test_a_ledger_with_entries_is_kept_and_reported(ns, bookies, monkeypatch):
    monkeypatch.setattr(doctor, "ORPHAN_AGE_MS", -1)

    async def findings():
        return [finding.name for finding in await doctor.orphan_findings(ns)]

    full, empty = await leave_ledger(ns, b"acknowledged before a restore"), await leave_ledger(ns)
    assert (await ns.maintain()).orphans == Orphans([], [full, empty], [])
    assert (await findings(), await read_counts(bookies.driver)) == (["orphan-ledgers"], {"/ns": (2, 0)})
    assert await sweep(ns) == Orphans([empty], [], [full])
    assert await sweep(ns) == Orphans([], [], [full])
    assert (await findings(), await read_counts(bookies.driver)) == (["orphan-entries"], {"/ns": (0, 1)})
    await ns.client.delete_ledger(full, ignore_stream=True)
    await sweep(ns)
    assert (await findings(), await read_counts(bookies.driver)) == ([], {})


async def test_nothing_is_deleted_after_a_restore_until_the_operator_resumes(ns, bookies):
    restores = RestoreRecords(bookies.driver, await bookies.driver.admin.instance_id())
    ledger_id = await leave_ledger(ns)
    await restores.suspend_gc(Hold("test", 0))
    assert await sweep(ns) == Orphans([], [ledger_id], [])
    await restores.resume_gc((await restores.hold()).version)
    assert (await sweep(ns)).deleted == [ledger_id]


@pytest.mark.parametrize("grace", [-1, float("nan")])
async def test_an_invalid_grace_period_is_refused(ns, grace):
    with pytest.raises(IncorrectParameterError, match="orphan_grace"):
        await ns.run_maintenance(orphan_grace=grace)


@pytest.mark.parametrize("interval", [0, float("nan")])
async def test_maintenance_without_a_pause_is_refused(ns, interval):
    with pytest.raises(IncorrectParameterError, match="interval"):
        await ns.run_maintenance(interval=interval)
