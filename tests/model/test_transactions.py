"""The rules of Kafka's transactions hold in every order, and the model finds a fault in each of them."""

import pytest

from bookkeeper.streams.formats.transactions import Transaction
from bookkeeper.topics.transactions import rules

from . import transactions
from .transactions import explore, script

ORDERS = [("commit", "abort"), ("abort", "commit"), ("commit", "commit")]


@pytest.mark.parametrize("outcomes", ORDERS, ids="-".join)
def test_one_producer(outcomes):
    assert explore([script(1, *outcomes)], faults=1) > 500


@pytest.mark.parametrize("outcomes", ORDERS, ids="-".join)
def test_two_producers_and_a_fault(outcomes):
    assert explore([script(1, *outcomes), script(3, "commit")], faults=1) > 10_000


FAULTS = {
    "late commit": (rules, "end", lambda *given, end=rules.end: end(*given[:-1], 99)),
    "timeout without fencing": (rules, "fence", rules._aborted),
    "early release": (rules, "release", lambda current, _: current.with_participants([])),
    "open counts as decided": (Transaction, "decided_through", lambda self, *_: self.serial),
    "late batch": (transactions, "revoke", lambda admitted, *_: admitted),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_the_model_finds(fault, monkeypatch):
    monkeypatch.setattr(*FAULTS[fault])
    with pytest.raises(AssertionError, match=r"aborted read|torn|live producer"):
        explore([script(1, "commit", "abort")], faults=1)
