"""Which bookies share a machine, and machines as stored racks (spec client §11.11, §11.13)."""

from contextlib import asynccontextmanager
from copy import deepcopy

import pytest

from bookkeeper.client.placement.machines import Machines, mostly_absent
from bookkeeper.client.placement.mapping import set_machine_racks
from bookkeeper.client.placement.striping import confined
from bookkeeper.client.placement.topology import host_of
from bookkeeper.errors import NoSuchBookie, NotEnoughBookiesError, ServiceUnavailable
from bookkeeper.metadata.api import BookieServiceInfo, Versioned
from bookkeeper.quorum.ensemble import replace_failed
from bookkeeper.runtime import TaskScope
from bookkeeper.types import Quorums

from .support import Directory, ids
from .test_placement import Placed, hosts, placed


class Registrations(Directory):
    """Bookies with the given properties, and cookies for those that are `down`."""

    def __init__(self, properties, down=()):
        super().__init__(list(properties))
        self.properties, self.down = properties, down

    async def info(self, bookie_id):
        return BookieServiceInfo((), self.properties[bookie_id])

    async def list_all(self):
        if self.down is None:
            raise ServiceUnavailable("not now")
        return Versioned(frozenset([*self.properties, *self.down]), 1)


async def learned(properties, down=()):
    machines = Machines(Registrations(properties, down))
    await machines.learn(list(properties), list(properties))
    return machines


async def test_a_bookie_without_an_id_takes_the_one_that_its_host_agrees_on():
    named = {"a:1": "x", "b:1": "y", "b:2": "z", "custom": "x"}
    machines = await learned({each: {"machineId": name} for each, name in named.items()} | {"a:2": {}, "other": {}})
    expected = named | {"a:2": "x", "a:9": "x", "b:3": "b", "c:1": "c", "other": "other"}
    assert {bookie: machines.of(bookie) for bookie in expected} == expected


@pytest.mark.parametrize(
    ("down", "limits"),
    [((), [2, 3, 4]), (["a:9"], [2, 3, 4]), (["b:1"], [1, 2, 3]), (["b:1", "c:1"], [1, 1, 2]), (None, [1, 1, 1])],
)
async def test_the_limit_per_machine_counts_bookies_that_are_down(down, limits):
    machines = await learned({f"a:{port}": {"allowTooFewMachines": "true"} for port in range(4)}, down)
    assert [machines.limit(size) for size in (2, 3, 4)] == limits


async def test_the_machine_of_an_absent_bookie_is_unknown_until_the_cookies_are_listed():
    registrations = Registrations({"a:1": {"machineId": "x"}}, down=None)
    await (machines := Machines(registrations)).learn(["a:1"], ["a:1"])
    assert machines.are_known(["a:1"])
    assert not machines.are_known(["a:1", "b:1"])
    registrations.down = ["b:1"]
    await machines.learn(["a:1"], [])
    assert machines.are_known(["a:1", "b:1"])


@pytest.mark.parametrize("error", [ServiceUnavailable, NoSuchBookie])
async def test_a_bookie_is_not_chosen_until_its_registration_is_read(monkeypatch, error):
    info = Directory.info

    async def failing(self, bookie):
        if bookie == "c:1":
            raise error("not now")
        return await info(self, bookie)

    monkeypatch.setattr(Directory, "info", failing)
    async with placed(["a:1", "b:1", "c:1"]) as world:
        with pytest.raises(NotEnoughBookiesError):
            world.ensemble(3)
        monkeypatch.undo()
        assert await world.placement.refresh()
        assert len(world.ensemble(3)) == 3


async def test_a_missing_machine_record_does_not_stand_in_for_the_registration(monkeypatch):
    async def no_records(_bookies):
        return {}

    async def gone(self, bookie):
        raise NoSuchBookie(bookie)

    machines = Machines(Registrations({"a:1": {"machineId": "x"}}), no_records)
    await machines.locate(["a:1"])
    with monkeypatch.context() as patch:
        patch.setattr(Registrations, "info", gone)
        await machines.learn(["a:1"], ["a:1"])
    assert machines.unread == {"a:1"}
    await machines.learn(["a:1"], [])
    assert (machines.unread, machines.of("a:1")) == (set(), "x")


@asynccontextmanager
async def sharing(**sizes):
    """Placement on machines with so many bookies, which allow too few machines."""
    bookies = [f"{machine}:{port}" for machine, size in sizes.items() for port in range(1, size + 1)]
    world = Placed(Registrations({each: {"allowTooFewMachines": "true"} for each in bookies}), {}, ())
    await world.placement.start(tasks := TaskScope(world.clock, "test"))
    yield world.placement
    await tasks.close()


@pytest.mark.parametrize(
    ("sizes", "quorums"),
    [
        ({"a": 3, "b": 3, "c": 3}, Quorums(4, 2, 2)),
        ({"a": 3, "b": 3, "c": 3}, Quorums(5, 2, 2)),
        ({"a": 4, "b": 4}, Quorums(5, 3, 2)),
        ({"a": 6, "b": 2}, Quorums(6, 3, 2)),
    ],
)
async def test_no_write_set_of_a_striped_ledger_is_on_one_machine(sizes, quorums):
    async with sharing(**sizes) as placement:
        for _ in range(50):
            ensemble = placement.new_ensemble(quorums, {})
            assert confined(hosts(ensemble), quorums.write_quorum) == 0
            assert not placement.crowded(ensemble, quorums.write_quorum)
            index = hosts(ensemble).index("a" if "a" in hosts(ensemble) else "b")
            ensemble[index] = placement.replace(quorums, {}, ensemble, index)
            assert confined(hosts(ensemble), quorums.write_quorum) == 0


async def test_a_write_set_on_one_machine_is_reported_and_may_only_move_apart():
    async with sharing(a=3, b=3, c=1) as placement:
        quorums, ensemble = Quorums(4, 2, 2), ids("a:1", "a:2", "b:1", "b:2")
        assert placement.crowded(ensemble, 2) == ["a:1"]
        assert [each for each in ("a:3", "b:3", "c:1") if not placement.obstacle(quorums, {}, ensemble, 0, each)] == [
            "c:1"
        ]
        assert placement.replace(quorums, {}, ensemble, 0, ids("c:1")) == "a:3", "repair takes what there is"


async def test_two_replacements_in_one_repair_go_to_different_machines():
    async with placed(["c:1", "d:1", "d:2", "d:3", "e:1"]) as world:
        for _ in range(20):
            ensemble, excluded = ids("a:1", "b:1", "c:1"), ids("a:1", "b:1")
            for index in (0, 1):  # as autorecovery does
                ensemble[index] = world.placement.replace(Quorums(3, 3, 2), {}, ensemble, index, excluded)
                excluded.append(ensemble[index])
            assert sorted(hosts(ensemble)) == ["c", "d", "e"]


async def test_a_writer_replaces_the_one_failed_bookie_whose_machine_has_a_spare():
    async with placed(["b:2", "c:1"]) as world:

        def choose(ensemble, index, excluded):
            return world.placement.replace(Quorums(3, 3, 2), {}, ensemble, index, excluded)

        assert replace_failed(ids("a:1", "b:1", "c:1"), {0: "a:1", 1: "b:1"}, choose) == ("a:1", "b:2", "c:1")


@pytest.mark.parametrize(
    ("members", "available", "expected"),
    [
        ("a:1 a:2 a:3 b:1 c:1", "b:1 c:1", False),
        ("a:1 a:2 a:3 b:1 c:1", "a:1 a:2 a:3", False),
        ("a:1 a:2 a:3 b:1 c:1", "c:1", True),
        ("a:1 a:2 a:3", "a:1 a:2", False),
        ("a:1 a:2 a:3", "a:1", True),
    ],
)
def test_a_partition_is_suspected_only_if_most_bookies_and_most_machines_are_absent(members, available, expected):
    assert mostly_absent(members.split(), available.split(), host_of) is expected


X, Y = {"rack": "/auto-machine-x"}, {"rack": "/auto-machine-y_1_"}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({}, {"default": {"a:1": X, "b:1": Y}}),
        ({"default": {"a:1": Y, "gone:1": X}}, {"default": {"a:1": X, "b:1": Y}}),
        ({"default": {"foreign:1": X}}, {"default": {"foreign:1": X, "a:1": X, "b:1": Y}}),
        ({"ssd": {"a:1": {"hostname": "a"}}}, {"ssd": {"a:1": {"hostname": "a"} | X}}),
        ({"default": {"a:1": X, "c:1": {"rack": "r"}}}, {"default": {"a:1": {}, "c:1": {"rack": "r"}}}),
    ],
)
def test_machine_racks_leave_groups_other_clusters_and_an_operators_racks_alone(before, after):
    record = deepcopy(before)
    set_machine_racks(record, {"a:1": "x", "b:1": "y/1,"}, ["a:1", "b:1"], ["gone:1"])
    assert record == after
