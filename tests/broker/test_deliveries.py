"""Short runs of the delivery campaign, and its comparison on logs that are wrong."""

from pathlib import Path

import pytest

from tests.support.programs import require

from .deliveries.campaign import Campaign
from .deliveries.clients import KEPT, Client, Sent


@pytest.mark.long
@pytest.mark.parametrize(("faults", "minutes"), [("cut lag restart vanish", 2), ("block_clients", 0), ("hold_lock", 0)])
async def test_the_log_matches_the_delivery_reports(faults, minutes, tmp_path):
    require("etcd")
    counts = await Campaign(tmp_path, seed=1).run(minutes, faults.split())
    assert counts["compared"] > 500


@pytest.mark.parametrize(
    ("stored", "error"),
    [("0 2", "not stored"), ("0 2 1", "out of order"), ("0 1 2 1", "again"), ("- 0 1 2", "misplaced")],
)
def test_the_comparison_finds_a_wrong_log(stored, error):
    client = Client(Path("p.log"), ())
    client.sent = [Sent(KEPT, 0, 1, offset) for offset in range(3)]
    log = {(0, offset): f"p {number}" for offset, number in enumerate(stored.split()) if number != "-"}
    with pytest.raises(AssertionError, match=error):
        client.check(client.delivered(KEPT, 0), log)
