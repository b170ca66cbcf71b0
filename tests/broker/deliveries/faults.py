"""The faults of the delivery campaign. Each takes the campaign and one of its nodes, and undoes itself."""

import asyncio

from tests.chaos.process import until
from tests.chaos.proxy import REQUESTS, RESPONSES

from .clients import KEPT


async def delay(campaign, node):
    """Late responses, and requests that arrive one by one, so that the broker's state changes between them."""

    async def slowly(direction, data):
        for start in range(0, len(data), size := 200 if direction == REQUESTS else len(data)):
            await asyncio.sleep(campaign.rng.expovariate(30 if direction == REQUESTS else 2))
            yield data[start : start + size]

    with node.relay.filtering(slowly):
        await asyncio.sleep(campaign.rng.uniform(3, 12))


async def cut(campaign, node):
    with node.relay.holding(campaign.rng.choice([REQUESTS, RESPONSES, RESPONSES])):
        await asyncio.sleep(campaign.rng.uniform(0, 5))
        node.relay.reset()


async def lag(campaign, node):
    """The broker learns late of new topics and leaders, and may lose its session."""
    with node.store_link.holding(RESPONSES):
        await asyncio.sleep(campaign.rng.choice([1, 3, 5, 14]))


async def restart(campaign, node):
    await node.stop()
    await asyncio.sleep(campaign.rng.uniform(0, 5))
    await node.start()


async def vanish(campaign, node):
    """A host dies without closing its clients' connections."""
    with node.relay.holding(REQUESTS, RESPONSES):
        node.relay.make_half_open()
        await node.kill()
        await asyncio.sleep(1)
        await campaign.catch_up()
    node.relay.reset()
    await node.start()


async def _until_doctor_fails(campaign, finding):
    def reported():
        return any(finding in each for each in campaign.diagnoses)

    campaign.diagnoses.clear()
    await until(reported, f"doctor to report {finding}")


async def block_clients(campaign, node):
    with node.relay.holding(REQUESTS, RESPONSES):
        await _until_doctor_fails(campaign, "broker-unreachable")


async def hold_lock(campaign, node):
    async with campaign.namespace.open_writer(f"{KEPT}/0", lock_timeout=120):
        await _until_doctor_fails(campaign, "partitions-failing")


LINK_FAULTS = delay, cut, lag
"""These also run concurrently with another fault."""
OUTAGES = block_clients, hold_lock
"""These last over a minute, and run alone."""
FAULTS = {each.__name__: each for each in (*LINK_FAULTS, restart, vanish, *OUTAGES)}
