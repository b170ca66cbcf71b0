"""A writer keeps appending while it prepares a roll (spec streams §8.4)."""

import asyncio

import pytest

from bookkeeper import WritePolicy
from tests.simulation.scenario import play
from tests.simulation.test_stream_handover import read_all
from tests.simulator.workloads.streams.base import namespace_on
from tests.simulator.world.cluster import STORE


async def open_with_slow_store(s, options=None, **policy):
    namespace = await namespace_on(s, "w")
    writer = await namespace.open_writer("a", create=True, policy=WritePolicy(**policy), **options or {})
    await writer.append(b"first")
    s.world.link("w", STORE).latency = 0.2
    return namespace, writer


@pytest.mark.parametrize(
    ("policy", "size", "segment"),
    [
        ({"roll_age": 1}, 1, 1),
        ({"roll_bytes": 64_000}, 64_000, 1),
        ({"roll_bytes": 64_000}, 65_000, 2),
        ({"roll_records": 2}, 1, 2),
    ],
)
def test_records_pass_a_roll_in_preparation_within_the_limits(policy, size, segment):
    async def scenario(s):
        namespace, writer = await open_with_slow_store(s, **policy)
        await asyncio.sleep(1)
        await writer.append(bytes(size))
        assert (await writer.append(b"during")).segment == segment
        await asyncio.sleep(5)
        assert (await writer.append(b"after")).segment == 2
        await writer.close()
        assert await read_all(namespace) == [b"first", bytes(size), b"during", b"after"]

    play(lambda s: s.on("w", scenario(s)))


@pytest.mark.parametrize("event", ["close", "abort", "mark_end", "fence", "lost response"])
def test_an_interruption_at_any_step_of_a_roll_loses_no_record_and_leaks_no_ledger(event):
    async def scenario(s, seconds):
        namespace, writer = await open_with_slow_store(s, {"reopen": True}, roll_age=1)
        other, payloads = await s.connect("other"), [b"first", b"second"]
        ledger_id = writer.core.open_segment.ledger.id
        await asyncio.sleep(1)
        await writer.append(b"second")
        await asyncio.sleep(seconds)
        if event == "fence":
            await (await s.on("other", other.recover_ledger(ledger_id))).close()
        elif event == "lost response":
            s.cluster.faults.lose_responses_to["tree.commit"] = 1
        else:
            await getattr(writer, event)()
        if writer.is_owner:
            payloads.append(b"third")
            await writer.append(b"third")
            await writer.close()
        await namespace.recover("a")
        await namespace.maintain(orphan_grace=0)
        assert await read_all(namespace) == payloads
        used = [each.ledger_id for each in (await namespace.info("a")).segments]
        assert [each async for each in namespace.client.list_ledgers()] == used

    for step in range(7):
        play(lambda s, step=step: s.on("w", scenario(s, step * 0.2)))
