"""The arithmetic of the ids that a striped batch read selects."""

from hypothesis import given
from hypothesis import strategies as st

from bookkeeper.protocol.stripe import Stripe


@given(st.integers(1, 7), st.lists(st.integers(0, 6), min_size=1), st.integers(0, 2**63), st.integers(0, 20))
def test_a_stripe_agrees_with_a_filter(period, members, first, count):
    stripe = Stripe.of(period, members)
    ids = [i for i in range(first, first + 200) if any((i - member) % period == 0 for member in members)]
    assert stripe.ids(first, count) == ids[:count]
    assert stripe.skip(first, count) == ids[count]
    assert stripe.count(first, first + count) == sum(i < first + count for i in ids)
    assert first + stripe.steps[first % period] == min(i for i in ids if i > first)
    assert (first in stripe) == (first in ids)
