"""The clean-up between the parts of a comparison."""

from types import SimpleNamespace

from bench.compare.clusters import SETTINGS, collection_seconds
from bookkeeper.bookie.storage.gc.ledgers import LedgerCollector
from bookkeeper.config import ServerConfiguration
from tests.simulator.world.world import World
from tests.unit.bookie.storage.gc.test_ledgers import ME, FakeStore


def test_clean_up_waits_for_the_ledgers_of_five_pairs_at_fixed_rates():
    """The real collector runs in virtual time."""
    local = dict.fromkeys(range(count := 16 * 5000))
    storage = SimpleNamespace(
        ledger_ids=lambda: list(local), packed_fences=list, revision=lambda _: None, delete_ledger=local.pop
    )

    async def collect(runtime):
        config, began = ServerConfiguration.from_mapping(SETTINGS), runtime.now()
        await LedgerCollector(runtime, config, FakeStore(), None, ME, storage).collect()
        return runtime.now() - began

    async def main():
        machine = world.machine("bookie")
        runtime = machine.start()
        return await world.spawn_on(machine.incarnation, collect(runtime), "collect")

    with World(1) as world:
        seconds = world.run(main())
    assert not local
    assert count / 500 < seconds < collection_seconds(count)
