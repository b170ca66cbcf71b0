"""Scans that outline most ledgers find what full decoding finds."""

import random
from dataclasses import replace

import pytest

from bookkeeper.autorecovery.rebalancing.inventory import read_inventory
from bookkeeper.client.placement.groups import BookieGroups
from bookkeeper.client.placement.mapping import assign
from bookkeeper.doctor.inspection import inspect_cluster
from bookkeeper.metadata.cluster_state.backup_file import BackupWriter, Ledger
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.metadata.scan import StoredLedger
from tests.support.fake_bookie import fake_cluster


async def write_ledgers(cluster):
    rng, bookies = random.Random(1), [bookie.id for bookie in cluster.bookies]
    for number, bookie in enumerate(cluster.bookies):
        bookie.space = (1 << 30, 1 << 29)
        await assign(cluster.driver.tree, bookie.id, ["ssd" if number < 4 else "hdd"], f"/rack-{number % 2}")
    for ledger_id in range(150):
        ensembles = {5 * n: tuple(rng.sample([*bookies, "lost:1"], 3)) for n in range(rng.choice((1, 1, 1, 2)))}
        record = LedgerMetadata(ledger_id, 3, rng.choice((2, 3)), 2, ensembles, format_version=rng.choice((2, 3, 3, 3)))
        if rng.random() < 0.2:
            record = replace(record, custom_metadata=BookieGroups(["ssd"]).metadata())
        closed = record.close(rng.randrange(-1, 99), rng.randrange(10**6))
        await cluster.driver.ledgers.create(ledger_id, closed if rng.random() < 0.8 else record)
        if rng.random() < 0.1:
            await cluster.driver.underreplication.mark(ledger_id, ["lost:1"])
    await cluster.driver.restores.import_ledger(150, b"garbage")


@pytest.mark.parametrize("settings", [{}, {"isolationBookieGroups": "hdd"}])
async def test_doctor_and_the_inventory_do_not_depend_on_outlines(monkeypatch, settings):
    async with fake_cluster(6) as cluster:
        await write_ledgers(cluster)

        async def scan():
            client = await cluster.connect(reppDnsResolverClass="BookieRackAffinityMapping", **settings)
            snapshot = await inspect_cluster(client)
            inventory = await read_inventory(cluster.driver, client, 0.9, {7: "it failed"})
            return snapshot.ledgers, snapshot.marked, [*inventory.ledgers], inventory.stored, inventory.corrupt

        found = await scan()
        monkeypatch.setattr(StoredLedger, "outline", lambda _: None)
        assert found == await scan()
        assert (len(found[2]), found[4]) == (150, [150])
        assert found[0].outside_groups.count
        assert found[0].misplaced.count or "isolationBookieGroups" in settings


@pytest.mark.parametrize("is_open", [False, True])
def test_a_ledgers_backup_line_is_what_the_library_writes(is_open):
    line, written = Ledger(id=2**63 - 1, open=is_open, data=bytes(range(256))), []
    BackupWriter(written.append).add(line)
    assert written == [line.model_dump_json().encode() + b"\n"]
