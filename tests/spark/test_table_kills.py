"""The short form of the campaign that kills the job `to_table`."""

import pytest

from tests.support.tables import FORMATS

from .table_kills import campaign


@pytest.mark.long
@pytest.mark.parametrize("format", FORMATS)
async def test_the_table_has_the_last_values_after_kills(tmp_path, format):
    played = await campaign(tmp_path, format, rounds=3, seed=1)
    assert set(played.deaths) == {"worker", "bookie", "driver"}
