"""Mutations of grouped ledger operations, and of recovery's batch reads."""

from bookkeeper.errors import MetadataError
from bookkeeper.metadata.stores.records.groups import ChangeGroups
from tests.support.planted_client import plant

from .registry import Stage, mutation
from .searches import Script, Seeds

GROUPED = Seeds("combined", where=lambda run: "groupers" in run.programs and run.programs.keys() <= LEDGERS_ONLY)
LEDGERS_ONLY = {"groupers", "writers", "readers", "followers", "deleters", "healers", "rebalancers", "recoverers"}
"""Runs with other programs are slower."""


def share_outcome(monkeypatch, choose):
    """Give all members of a group the outcome that `choose` selects among theirs, if it selects one."""
    apply = ChangeGroups._apply

    def shared(self, group, unknown, tx):
        outcomes = apply(self, group, unknown, tx)
        chosen = next(filter(choose, outcomes.values()), None)
        return outcomes if chosen is None else {key: each if choose(each) else chosen for key, each in outcomes.items()}

    monkeypatch.setattr(ChangeGroups, "_apply", shared)


@mutation(GROUPED)
def a_refused_member_shares_the_success_of_its_group(monkeypatch):
    """A create or close reports success although the store refused its part of the group."""
    share_outcome(monkeypatch, lambda outcome: not isinstance(outcome, MetadataError))


@mutation(GROUPED)
def a_refused_member_fails_its_whole_group(monkeypatch):
    """A create with a free id reports the error of another member."""
    share_outcome(monkeypatch, lambda outcome: isinstance(outcome, MetadataError))


async def long_tail(s):
    writer = await s.create(await s.connect("w"))
    await s.append(writer, 100)
    await s.recover(await s.connect("r"), writer.id)


@mutation(Script(long_tail, match="was acknowledged", settings={"maxBatchReadSize": 500}), stage=Stage.STANDARD)
def recovery_ends_where_a_batch_read_ends(monkeypatch):
    """PI-3: a bookie may end a batch early, and may lack entries that others have."""
    plant(monkeypatch, "runs_prove_no_absence")
