"""The registry of fault kinds."""

import pytest

from tests.simulator.faults.lasting import LASTING
from tests.simulator.faults.plan import KINDS, Group, Target, fault
from tests.simulator.workloads.combined.configuration import draw_combined
from tests.simulator.workloads.ledgers.configuration import draw
from tests.simulator.workloads.options import Options
from tests.simulator.world.world import World


def test_every_registered_kind_is_chosen_by_some_option():
    names = ("hardening", "losing", "healing", "scrubbing", "replacing", "failing_disks")
    variants = [Options(**{name: True}) for name in names]
    with World(0) as world:
        drawn = [draw(world.rng_for(str(seed)), options) for options in variants for seed in range(30)]
        drawn += [draw_combined(world.rng_for(str(seed)), Options("combined")) for seed in range(60)]
    assert {kind for configuration in drawn for kind in configuration.kinds} | set(LASTING) == set(KINDS)


def test_a_kind_that_destroys_data_at_random_hits_one_bookie_and_may_stop_it():
    corrupting = [kind for name, kind in KINDS.items() if name.startswith("flip")]
    assert len(corrupting) >= 3
    assert all(
        kind.target is Target.VICTIM and kind.fatal and kind.group is not Group.ON_REQUEST for kind in corrupting
    )


def test_a_kind_cannot_be_registered_twice():
    with pytest.raises(AssertionError, match="'kill bookie' is registered twice"):
        fault("kill bookie")(lambda *_: True)
