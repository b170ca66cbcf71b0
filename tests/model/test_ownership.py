"""Model checks of the protocol by which a cluster owns its bucket (TI-6, TI-7)."""

import pytest

from bookkeeper.bucket.owner import Owner
from bookkeeper.metadata.cluster_state.tier_config import Ownership

from .ownership import Process, explore


def at_most_one_copy_owns(state, outcomes):
    assert outcomes[:2] != ["owner", "owner"], state


def test_of_two_copies_at_most_one_proves_ownership_and_the_other_contests():
    def check(state, outcomes):
        at_most_one_copy_owns(state, outcomes)
        if "not owner" in outcomes:
            assert state.contested == {1}
        if all(outcomes) and "failed" not in outcomes:
            assert "owner" in outcomes

    assert explore([Process(0, "confirm"), Process(1, "confirm")], check, timeouts=2) > 100


@pytest.mark.parametrize(
    ("calls", "timeouts"),
    [(("confirm", "confirm"), 0), pytest.param(("confirm", "claim"), 1, marks=pytest.mark.long)],
)
def test_the_processes_of_one_cluster_never_take_each_other_for_a_copy(calls, timeouts):
    def check(state, outcomes):
        assert state.configs[0].value.ownership is Ownership.OWNER, state
        assert "not owner" not in outcomes

    assert explore([Process(0, call) for call in calls], check, timeouts=timeouts) > 100


def test_after_a_claim_the_other_cluster_never_proves_ownership():
    def check(state, outcomes):
        _, claimed, later = outcomes
        assert (claimed, later) != ("owner", "owner"), state

    processes = [Process(0, "confirm"), Process(1, "claim"), Process(0, "confirm", after=(0, 1))]
    assert explore(processes, check, timeouts=1) > 100


def test_the_model_finds_an_owner_that_accepts_an_inherited_value():
    class Careless(Owner):
        async def _write_new_value(self, disks, claims):
            config = await self._read_config()
            stored = await self._bucket.read_head()
            if stored.head.nonce == config.value.pending:
                return stored.head
            return await super()._write_new_value(disks, claims)

    with pytest.raises(AssertionError):
        explore([Process(0, "confirm"), Process(1, "confirm")], at_most_one_copy_owns, timeouts=0, owner_class=Careless)
