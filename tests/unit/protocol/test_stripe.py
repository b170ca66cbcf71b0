"""The ids that a striped batch read selects, and their encoding (spec wire-protocol §2.6)."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bookkeeper.errors import ProtocolError
from bookkeeper.protocol import v2
from bookkeeper.protocol.messages import BatchReadRequest, BatchReadResponse, Status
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


ONE_ENTRY = v2.encode_request(BatchReadRequest(7, 5, 9, 1, 1000))[4:]


def test_a_striped_request_starts_with_a_plain_request_for_its_first_entry():
    request = BatchReadRequest(7, 5, 9, 258, 1000, stripe=Stripe(3, (0, 2)))
    body = ONE_ENTRY + b"STRP" + bytes.fromhex("00000102 03 00 02")
    assert v2.encode_request(request)[4:] == body
    assert v2.decode_request(body) == request


@pytest.mark.parametrize("stripe", ["", "03", "00 00", "03 02 03", "03 00 01", "01 00 00"])
def test_an_invalid_stripe_is_refused(stripe):
    with pytest.raises(ProtocolError):
        v2.decode_request(ONE_ENTRY + b"STRP" + bytes.fromhex("00000102" + stripe))


@pytest.mark.parametrize(("striped", "header"), [(False, "02070000"), (True, "02078000")])
def test_only_a_striped_response_has_a_flag(striped, header):
    body = v2.encode_response(BatchReadResponse(Status.EOK, 7, 5, 9, b"", striped))[4:]
    assert body[:4].hex() == header
    assert v2.decode_response(body).striped is striped
