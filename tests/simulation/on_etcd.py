"""Scenarios whose bookies and clients use the etcd driver, with simulated members on the brokers' machines."""

from tests.simulation.scenario import Scenario
from tests.simulator.world.etcd import SimulatedEtcd

MEMBERS = ("k1", "k2", "k3")


class EtcdScenario(Scenario):
    def __init__(self, seed=1, bookies=0, options=None):
        super().__init__(seed)
        self.world.options = options or self.world.options
        self.create_cluster(bookies, None, {}, checked=False)
        self.etcd = SimulatedEtcd(self.world, MEMBERS)
        self.known_members = {}
        """The addresses in a machine's URI, if not all."""
        self.cluster._new_driver, self.cluster._initialise = self._new_driver, self._initialise

    def _new_driver(self, runtime, _timeout_ms=None):
        return self.etcd.driver(runtime, 10_000, self.known_members.get(runtime.hostname(), ()))

    async def _initialise(self):
        driver = await self.driver("setup")
        await self.on("setup", driver.admin.init_new_cluster())
        await self.on("setup", driver.close())

    async def driver(self, machine, *members):
        self.known_members[machine] = members
        driver = self._new_driver(self.cluster.client_runtime(machine))
        await self.on(machine, driver.open())
        return driver


def play(script, **options):
    s = EtcdScenario(**options)
    return s.execute(lambda: script(s))
