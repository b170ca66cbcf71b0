"""The chaos campaign's checker rejects each kind of wrong history."""

import pytest

from .history import History, Ledger, Violation, check_stream, payload


def stored(*keys):
    return [(str(position), payload(key[0], int(key[1]))) for position, key in enumerate(keys)]


@pytest.mark.parametrize(
    ("records", "message"),
    [
        (stored("a0", "b0"), "lacks 1 of 2"),
        (stored("b0", "a0", "a1"), "lacks 2 of 2"),
        (stored("a0", "a1", "a1"), "expected 2"),
        (stored("a0", "a1", "a3"), "expected 2"),
        (stored("a0", "a1", "b0", "a2"), "after a take-over"),
        ([*stored("a0"), ("1", payload("a", 1) + b"!")], "no writer wrote"),
    ],
)
def test_lost_moved_repeated_and_altered_records(records, message):
    acknowledged = {("a", 0): "0", ("a", 1): "1"}
    check_stream("s", acknowledged, stored("a0", "a1", "a2", "b0"))
    with pytest.raises(Violation, match=message):
        check_stream("s", acknowledged, records)


@pytest.mark.parametrize(("keys", "message"), [(["a0"], "1 of 2"), (["a0", "a1", "b2"], "entry 2")])
def test_lost_and_foreign_entries(keys, message):
    with pytest.raises(Violation, match=message):
        Ledger(7, "a", confirmed=2).check([data for _, data in stored(*keys)])


@pytest.mark.parametrize(
    ("event", "message"),
    [(("created", 7, "b"), "issued twice"), (("confirmed", 7, 3), "2 of 3"), (("closed", 7, 3), "closed with 2")],
)
def test_events_that_contradict_a_closed_ledger(tmp_path, event, message):
    history = History(tmp_path / "history")
    history.record("created", 7, "a")
    history.record("closed", 7, 2)
    history.update()
    history.record(*event)
    with pytest.raises(Violation, match=message):
        history.update()
