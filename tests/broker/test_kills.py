"""Short runs of `kills` on each metadata store, and with each application."""

import pytest

from tests.support.programs import require
from tests.support.scale import scaled

from .kills import APPLICATIONS, STORES, Campaign, ExactlyOnce


@pytest.mark.long
@pytest.mark.parametrize("store", STORES)
async def test_no_acknowledged_record_is_lost_duplicated_or_reordered(store, tmp_path):
    if store == "etcd":
        require("etcd")
    counts = await Campaign(tmp_path, store, seed=1).run(minutes=2)
    assert counts["acknowledged"] > 1000


@pytest.mark.long
@pytest.mark.parametrize(("application", "store"), [*zip(APPLICATIONS, STORES, strict=True)])
async def test_an_application_has_exact_results_while_everything_is_killed(application, store, tmp_path):
    if store == "etcd":
        require("etcd")
    counts = await ExactlyOnce(tmp_path, store, 1, application).run(minutes=scaled(0, 10))
    assert counts["results"] > 1000
