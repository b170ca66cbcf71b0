"""Starts a bookie on damaged files, and checks that it loses nothing silently and can be made complete again.

While the other replicas are down, it must not deny an entry, forget a fence or a master key, or delete a live record.
That must hold after garbage collection and a restart too. Once they are up, a scrub and the refill must restore every
entry. A lost or truncated entry log must be refilled without a scrub or a read.
If it refuses to start, the remedy in its message must work.
"""

import asyncio
import shutil
import time
from contextlib import asynccontextmanager

from bookkeeper.bookie.repair.validation import ids_only
from bookkeeper.errors import BookKeeperError, DigestMismatchError
from bookkeeper.protocol import v3
from bookkeeper.protocol.availability import decode_availability
from bookkeeper.protocol.messages import GetListOfEntriesRequest, Status
from tests.support.bookie import DIGEST, RawClient, add, read
from tests.support.waiting import LONG_SECONDS, until

from .cases import HARMLESS, JOURNAL_TAIL
from .machine import content

SERVED, REPAIRED, REFILLED, REFUSED = "served", "repaired", "refilled", "refused"
UNKNOWN = (Status.EIO, Status.EUNKNOWNLEDGERSTATE)


class Loss(AssertionError):
    """The bookie has silently lost something that it acknowledged."""


async def check(case, patience=LONG_SECONDS):
    """Return how the bookie coped, or the case's window if it lost data within that. Raises `AssertionError`."""
    ledgers = case.image.ledgers
    try:
        return await _run(case, ledgers, patience)
    except Loss:
        if case.window is None:
            raise
    if case.window == JOURNAL_TAIL:
        await _run(case, {i: ledger for i, ledger in ledgers.items() if i not in case.image.recent}, patience)
    return case.window


async def _run(case, ledgers, patience):
    machine = case.image.restore()
    case.apply(machine, machine.home / case.file)
    stored = _stored_records(machine.home, ledgers)
    try:
        bookie, outcome = await machine.start(), None
    except (BookKeeperError, OSError) as error:
        bookie, outcome = await machine.start(**_follow_remedy(machine.home, case, str(error))), REFUSED
    async with _serving(bookie) as client:
        unreadable = await _audit(client, ledgers)
        if outcome is None:
            outcome = REFILLED if await bookie.storage.needs_integrity_check() else REPAIRED if unreadable else SERVED
        collector = bookie.storage.garbage_collector
        collector.force()
        await until(lambda: not collector.forced or bookie.ending, "garbage collection ends")
    if gone := stored - _stored_records(machine.home, ledgers):
        raise Loss(f"deleted {len(gone)} live records, such as {min(gone)}")
    if case.kind == "entry-log" and case.damage.startswith(("delete", "truncate")):
        await _refills_unread(machine, patience)
    bookie = await machine.start(localConsistencyCheckOnStartup=True)
    async with _serving(bookie) as client:
        deadline = time.monotonic() + patience
        while await _audit(client, ledgers) or await bookie.storage.needs_integrity_check():
            assert time.monotonic() < deadline, f"not restored within {patience:g} s"
            machine.peers_up.set()
            await asyncio.sleep(0.05)
    if case.kind == HARMLESS:
        assert outcome == SERVED, f"false alarm: {outcome}"
        assert not list(machine.home.rglob("*.damaged")), "false alarm: an index was rebuilt"
    return outcome


async def _refills_unread(machine, patience):
    machine.peers_up.set()
    bookie = await machine.start()
    async with _serving(bookie):
        deadline = time.monotonic() + patience
        for ledger_id in bookie.storage.ledgers():
            while (await bookie.storage.examine(ledger_id, 0, 10_000, ids_only)).damage:
                assert time.monotonic() < deadline, f"not refilled without a read within {patience:g} s"
                await asyncio.sleep(0.05)


@asynccontextmanager
async def _serving(bookie):
    try:
        async with RawClient.to(bookie) as client:
            yield client
    finally:
        await bookie.stop()
    assert bookie.failure is None, f"stopped: {bookie.failure}"


def _follow_remedy(home, case, message):
    """Do what the message advises, and return the settings for the next start."""
    if "start once with skipReplayJournalInvalidRecord=true" in message:
        return {"skipReplayJournalInvalidRecord": True}
    if case.kind == "cookie":
        (intact,) = set(home.glob("*/current/VERSION")) - {home / case.file}
        assert f"copy {intact} to {home / case.file}" in message, f"refused without a remedy: {message}"
        shutil.copy(intact, home / case.file)
    else:
        assert "restart the bookie to rebuild it" in message, f"refused without a remedy: {message}"
    return {}


def _stored_records(home, ledgers):
    logs = b"".join(path.read_bytes() for path in home.glob("ledgers/current/*.log"))
    return {(i, entry) for i, ledger in ledgers.items() for entry in range(ledger.entries) if content(i, entry) in logs}


async def _ask(client, requests):
    for txn_id, request in enumerate(requests):
        request.txn_id = txn_id
    client.send(b"".join(map(v3.encode_request, requests)))
    responses = [v3.decode_response(await client.body()) for _ in requests]
    return zip(requests, sorted(responses, key=lambda response: response.txn_id), strict=True)


async def _audit(client, ledgers):
    """Raise `Loss` for any wrong response. Return the number of reads that a client would retry elsewhere."""
    filled = {i: ledger.entries for i, ledger in ledgers.items() if ledger.entries}
    unreadable = 0
    for request, response in await _ask(client, [read(i, entry) for i in filled for entry in range(-1, filled[i])]):
        key = request.ledger_id, request.entry_id % filled[request.ledger_id]  # -1 asks for the last entry
        if response.status in UNKNOWN or (response.status == Status.EOK and _fails_digest(key[0], response.entry)):
            unreadable += 1
        elif response.entry != content(*key):
            raise Loss(f"denied entry {key}: {response.status.name}")
    for request, response in await _ask(client, [GetListOfEntriesRequest(i) for i in filled]):
        listed = list(decode_availability(response.availability)) if response.status == Status.EOK else None
        if response.status not in UNKNOWN and listed != list(range(filled[request.ledger_id])):
            raise Loss(f"listed {listed} for ledger {request.ledger_id}: {response.status.name}")
    adds = [add(i, 1000) if ledger.fenced else add(i, 1000, master_key=b"x" * 20) for i, ledger in ledgers.items()]
    for request, response in await _ask(client, adds):
        if response.status != (Status.EFENCED if ledgers[request.ledger_id].fenced else Status.EUA):
            raise Loss(f"forgot the fence or key of ledger {request.ledger_id}: {response.status.name}")
    return unreadable


def _fails_digest(ledger_id, entry):
    try:
        DIGEST.verify(ledger_id, int.from_bytes(entry[8:16]), entry)
    except DigestMismatchError:
        return True
    return False
