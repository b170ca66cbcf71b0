"""Bookies that are registered, but are not who they should be, refuse a client, or cannot write."""

import asyncio

import pytest

from bookkeeper.autorecovery.diagnosis import collect_findings, judge
from bookkeeper.client.adds import metadata_changes, pacing
from bookkeeper.client.wire import pool
from bookkeeper.client.wire.identity import Target
from bookkeeper.doctor.checks import run_checks
from bookkeeper.doctor.findings import Severity
from bookkeeper.doctor.inspection import inspect_cluster
from bookkeeper.errors import AddEntryQuorumTimeoutError, BookKeeperError, NotEnoughBookiesError, SecurityError
from bookkeeper.metadata.stores.records.store import Table
from tests.simulator.checkers.history import Violation

from .healing import close
from .scenario import play


def members(s, writer):
    return [bookie.partition(":")[0] for bookie in s.stored(writer).last_ensemble[1]]


def spares(s, writer):
    return [name for name in s.cluster.names if name not in members(s, writer)]


def refuse(s, *names, refused=True):
    for name in names:
        s.world.link("w", name).refused = refused
        if refused:
            s.world.reset_connections("w", name)


async def findings(s):
    bk = await s.connect("doctor")
    snapshot = await s.on("doctor", inspect_cluster(bk))
    await s.on("doctor", bk.close())
    return {finding.name: finding for finding in run_checks(snapshot)}


# --- reused addresses ---


async def writer_reaches_one_bookie_twice(s):
    bk = await s.connect("w")
    writer = await s.create(bk, 2, 2, 2)
    first, second = members(s, writer)
    s.world.addresses[first] = second
    await s.append(writer, 3)
    assert first not in members(s, writer)
    with pytest.raises(SecurityError, match=f"leads to bookie '{second}:3181'"):
        await s.on("w", bk.check_bookie(s.cluster.bookie_id(first)))


async def recovery_reaches_a_stranger(s):
    writer = await s.create(await s.connect("w"), 2, 2, 2)
    await s.append(writer, 3)
    for name in members(s, writer):
        s.world.addresses[name] = spares(s, writer)[0]
    recoverer = await s.connect("r")
    with pytest.raises(BookKeeperError):
        await s.recover(recoverer, writer.id)
    s.world.addresses.clear()
    await s.recover(recoverer, writer.id)
    assert s.stored(writer).last_entry_id == 2


@pytest.mark.parametrize("protocol", ["v2", "v3"])
@pytest.mark.parametrize("scenario", [writer_reaches_one_bookie_twice, recovery_reaches_a_stranger])
def test_responses_of_another_bookie_at_the_same_address_do_not_count(scenario, protocol, monkeypatch):
    play(scenario, protocol=protocol)
    monkeypatch.setattr(Target, "verify", lambda *_: True)
    with pytest.raises(Violation):
        play(scenario, protocol=protocol)


def test_a_bookie_of_another_cluster_or_version_is_refused():
    async def scenario(s):
        bk = await s.connect("w")
        service = s.cluster.bookies["b1"].service
        for identity, cause in ((b"identity 1\nb1:3181\nother", "another cluster"), (b"", "does not state its id")):
            service.identity = identity
            with pytest.raises(SecurityError, match=cause):
                await s.on("w", bk.check_bookie("b1:3181"))

    play(scenario)


def test_the_name_of_a_bookie_that_cannot_confirm_is_resolved_again(monkeypatch):
    monkeypatch.setattr(Target, "verify", lambda *_: False)

    async def scenario(s):
        bk = await s.connect("w")
        s.world.addresses["b1"] = "b2"
        await s.on("w", bk.check_bookie("b1:3181"))
        await s.on("w", bk.check_bookie("b3:3181"))
        wrong, right = bk.context.bookies.connections
        assert wrong.peer_address == "b2"
        del s.world.addresses["b1"]
        await asyncio.sleep(pool.RECHECK_NAMES_SECONDS + 2)
        assert bk.context.bookies.connections == [right]

    play(scenario)


# --- bookies that refuse a client ---


@pytest.mark.parametrize("silent", [False, True])
def test_a_writer_without_a_quorum_fails_with_the_cause(silent):
    async def scenario(s):
        writer = await s.create(await s.connect("w"), 3, 2, 2)
        bad = [members(s, writer)[0], *spares(s, writer)]
        for name in bad:
            s.cut("w", name) if silent else refuse(s, name)
        began = s.world.loop.time()
        with pytest.raises(NotEnoughBookiesError, match="timed out" if silent else "refused") as failure:
            await s.append(writer)
        assert s.world.loop.time() - began < pacing.PATIENCE_SECONDS + 5
        assert all(name in str(failure.value) for name in bad)
        assert "nettyMaxFrameSizeBytes" not in str(failure.value)

    play(scenario, bookies=4)


@pytest.mark.parametrize(("outage", "timeout"), [(pacing.PATIENCE_SECONDS / 2, -1), (40, 60), (90, 60)])
def test_a_writer_rides_out_an_outage_within_its_patience(outage, timeout):
    async def scenario(s):
        writer = await s.create(await s.connect("w"), 3, 2, 2)
        refuse(s, *s.cluster.names)
        (append,) = s.push(writer)
        await asyncio.sleep(outage)
        refuse(s, *s.cluster.names, refused=False)
        if 0 < timeout < outage:
            with pytest.raises(AddEntryQuorumTimeoutError):
                await s.wait(append)
        else:
            assert await s.wait(append) == 0

    play(scenario, bookies=6, addEntryQuorumTimeoutSec=timeout)


def test_a_writer_with_a_quorum_skips_failing_bookies_until_one_works_again():
    async def scenario(s):
        writer = await s.create(await s.connect("w"))
        bad = [members(s, writer)[0], *spares(s, writer)]
        refuse(s, *bad)
        for _ in range(200):
            await s.append(writer)
            await asyncio.sleep(0.5)
        assert len(s.stored(writer).ensembles) <= 4
        (spare,) = spares(s, writer)
        refuse(s, spare, refused=False)
        while spare not in members(s, writer):
            await s.append(writer)
            await asyncio.sleep(0.5)

    play(scenario, bookies=4)


def test_bookies_that_respond_to_probes_but_refuse_adds_cause_few_changes():
    async def scenario(s):
        writer = await s.create(await s.connect("w"))
        for name in (members(s, writer)[0], *spares(s, writer)):
            s.cluster.bookies[name].state.read_only = True  # without telling the store
        for _ in range(300):
            await s.append(writer)
            await asyncio.sleep(1)
        assert len(s.stored(writer).ensembles) <= 20

    play(scenario, bookies=4)


def test_a_ledger_whose_record_is_full_gets_no_further_fragment(monkeypatch):
    monkeypatch.setattr(metadata_changes, "MAX_FRAGMENT_BYTES", 80)

    async def scenario(s):
        writer = await s.create(await s.connect("w"))
        for index in (0, 1):
            await s.append(writer, 2)
            refuse(s, members(s, writer)[index])
            for _ in range(20):
                await s.append(writer)
                await asyncio.sleep(0.3)
        assert len(s.stored(writer).ensembles) == 2

    play(scenario, bookies=6)


def test_a_client_that_all_bookies_refuse_leaves_no_repair_mark():
    async def scenario(s):
        writer = await s.create(await s.connect("w"))
        s.world.link("w", members(s, writer)[0]).refused = True
        for name in members(s, writer)[1:]:  # these fail later, when the ledger is marked already
            s.cut("w", name)
        with pytest.raises(NotEnoughBookiesError):
            await s.append(writer)
        assert s.cluster.store.records(Table.MARKS)
        await close(s, writer)
        assert not s.cluster.store.records(Table.MARKS)

    play(scenario)


# --- health ---


@pytest.mark.parametrize("busy", [False, True])
def test_a_bookie_whose_disk_hangs_is_read_only_until_it_responds(busy):
    async def scenario(s):
        bk = await s.connect("w")
        writer, faults = await s.create(bk), s.cluster.machine("b1").disk.faults
        faults.hangs = True
        if busy:
            await s.append(writer)
        await s.until(lambda: "b1:3181" not in bk.context.placement.writable)
        await asyncio.sleep(2)
        assert s.cluster.bookies["b1"].state.refuses_writes(high_priority=True)
        assert "/journal" in s.cluster.bookies["b1"].health().stalled
        faults.hangs = False
        await s.until(lambda: "b1:3181" in bk.context.placement.writable)
        await asyncio.sleep(2)
        assert "disk-stalled" not in await findings(s)
        await s.append(writer)

    play(scenario, settings={"persistBookieStatusEnabled": True, "diskCheckInterval": 600_000 if busy else 10_000})


def test_doctor_names_a_hanging_disk_and_a_cluster_that_takes_no_ledgers():
    async def scenario(s):
        s.cluster.machine("b1").disk.faults.hangs = True
        await asyncio.sleep(40)
        found = await findings(s)
        assert "b1:3181 (/journal, /ledgers)" in found["disk-stalled"].what
        assert found["disk-stalled"].severity is found["too-few-bookies"].severity is Severity.DANGER
        assert "read-only" not in found

    play(scenario)


def test_a_pause_of_the_process_is_no_stall():
    async def scenario(s):
        writer = await s.create(await s.connect("w"))
        s.cluster.machine("b1").disk.faults.slowness = 3.0
        await s.append(writer)
        s.cluster.machine("b1").pause(60)
        for _ in range(700):
            await asyncio.sleep(0.1)
            assert not s.cluster.bookies["b1"].state.read_only

    play(scenario)


def test_entries_that_no_bookie_has_any_more_are_a_danger():
    async def scenario(s):
        bk = await s.connect("w")
        writer = await s.create(bk, 2, 2, 2)
        await s.append(writer, 2)
        await close(s, writer)
        for name in s.cluster.names:
            s.cluster.format_bookie(name)
        for name in s.cluster.names:
            assert await s.cluster.start_bookie(name)
        await asyncio.sleep(15)
        found = await findings(s)
        assert found["entries-lost"].severity is Severity.DANGER
        assert f"1 ledger ({writer.id})" in found["entries-lost"].what
        assert "bookie-refilling" not in found
        verdict = judge(await s.on("w", collect_findings(s.cluster.driver("w"), bk, writer.id, 0)))
        assert "has lost data" in verdict.summary
        assert f"bookkeeper losses {writer.id}" in verdict.advice

    play(scenario, bookies=2)
