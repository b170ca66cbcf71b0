"""The states of `disks.py` open with every entry, and the bookie is writable."""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest

import bookkeeper
from bookkeeper.client.reads.replicas import Replicas
from bookkeeper.errors import LedgerRecoveryError
from bookkeeper.protocol.digest import digest_for
from tests.support.waiting import wait_until

from . import cluster, disks
from .archives import archives, case, engine_of, is_older, upgrade
from .cluster import ENTRIES
from .disks import NEWER, OPEN, REPLICATED, SINGLE, have_copies
from .operated import command

VERSION_0_3_0 = "1bcee8a2"
SUBSTITUTED = ("substituted", "returned", "copying")
"""From 0.4.0 on, the bookie takes the disk back in these states, which takes it half a minute."""


def is_long(archive, state):
    if archive.parent.name == VERSION_0_3_0:  # no other archive has data of this release
        return (engine_of(archive), state) != ("db", "substituted")
    return is_older(archive) or engine_of(archive) != "db" or state in SUBSTITUTED


CASES = [
    case(archive, state, long=is_long(archive, state))
    for archive in archives("disks")
    for is_later in [archive.parent.name != VERSION_0_3_0]
    for state in disks.STATES
    if (state != "damaged" or engine_of(archive) == "db") and (state != "copying" or is_later)
]
EVIDENCE = {
    "substituted": "*/substitute-*",
    "returned": "*/substitute-*",
    "copying": "disk1/incoming-*.tmp/**/*.part",
    "restored": "disk1/current/VERSION",
    "unsalvaged": "disk1/before-failure-1",
    "damaged": "disk1/current/locations/DAMAGED",
}


def has_substitute():
    return any(Path("b1").glob("*/substitute-*"))


@pytest.mark.parametrize(("archive", "state"), CASES)
def test_every_entry_is_read_and_the_bookie_is_writable(archive, state, unpacked, monkeypatch):
    engine = engine_of(archive)
    monkeypatch.chdir(state)
    upgrade()
    assert any(Path("b1").glob(EVIDENCE[state]))
    assert has_substitute() == (state in SUBSTITUTED)
    single = [*SINGLE] if state == "damaged" else [*SINGLE, *NEWER]
    if state == "unsalvaged":
        with disks.running(engine) as client:  # the operator did not notice the interruption
            append_to_both_bookies(client)
        command(*disks.RESTORE)
    with disks.running(engine) as client:
        if archive.parent.name != VERSION_0_3_0:
            wait_until(lambda: not has_substitute(), "the bookie has taken its disk back")
        check_entries(client, single)
        added = append_to_both_bookies(client)
        if engine == "db" and state in SUBSTITUTED:  # `REPLACES` proves that they are complete
            for ledger_id in OPEN:
                check_recovery(client, ledger_id)
    # The old files of the other engines have no usable index, so only this command salvages their open ledgers.
    if has_substitute() or (engine != "db" and state in SUBSTITUTED):
        command(*disks.RESTORE)
    with disks.running(engine) as client:
        check_entries(client, [*single, *added])
        asyncio.run(check_open_ledgers())
        append_to_both_bookies(client)


def check_entries(client, single):
    wait_until(lambda: have_copies(client, REPLICATED, 2), "the replicated ledgers are on both bookies")
    wait_until(lambda: have_copies(client, single, 1), "every single copy is stored")
    for ledger_id in (*REPLICATED, *single):
        with client.open_ledger(ledger_id, password=b"s") as reader:
            assert [entry.data for entry in reader] == ENTRIES


async def check_open_ledgers():
    """Read each entry from its bookie. That also works in limbo, where a ledger cannot be opened."""
    async with bookkeeper.connect(cluster.URI) as client:
        for ledger_id in OPEN:
            metadata = await client.get_ledger_metadata(ledger_id)
            replicas = Replicas(client.context, metadata, digest_for(metadata.digest_type, b"s"))
            for entry_id, data in enumerate(ENTRIES):
                [bookie] = replicas.bookies(entry_id)
                assert replicas.examine(entry_id, await replicas.one(bookie, entry_id)).payload == data


def check_recovery(client, ledger_id):
    def is_recovered():
        with suppress(LedgerRecoveryError):
            client.recover_ledger(ledger_id, password=b"s")
        return client.is_closed(ledger_id)

    wait_until(is_recovered, f"ledger {ledger_id} is recovered")
    assert client.get_ledger_metadata(ledger_id).last_entry_id == len(ENTRIES) - 1


def append_to_both_bookies(client):
    """Write a ledger to each ledger directory, and return their ids."""
    wait_until(lambda: len(client.writable_bookies()) == 2, "both bookies are writable")
    ids = []
    for _ in range(2):
        with client.create_ledger(**cluster.SHAPE | disks.ONE_COPY) as writer:
            writer.append_many(ENTRIES)
        ids.append(writer.id)
    return ids
