"""The marker tells a restored store from one in which tiering has ended (TI-2, TI-8)."""

from dataclasses import replace

import pytest

from bookkeeper.bookie.file_names import TIER_BAR, is_log_stray, parse_log_name
from bookkeeper.bookie.tier.marker import Marker
from bookkeeper.metadata.cluster_state.tier_config import Ownership, Position, TierConfig, TierState, restored_config

ENABLED = TierConfig("s3://a", TierState.ENABLED, Ownership.OWNER, Position(2, 9), roll_call=7, probe="second")
MARKER = Marker("cluster", "disk").following(ENABLED)


@pytest.mark.parametrize(
    ("config", "is_outdated"),
    [
        (None, True),
        (replace(ENABLED, state=TierState.CHECKING), True),
        (replace(ENABLED, state=TierState.DISABLED, position=Position(1, 5), probe="first"), True),
        (replace(ENABLED, state=TierState.DISABLED, url="s3://earlier", roll_call=3), True),
        (replace(ENABLED, position=Position(1, 5)), False),
        (replace(ENABLED, state=TierState.DISABLED), False),
        (replace(ENABLED, state=TierState.CHECKING, probe="third", roll_call=8), False),
        (TierConfig("s3://later", TierState.CHECKING, roll_call=8, probe="third"), False),
        (replace(restored_config("s3://a", Position()), state=TierState.DISABLED, abandoned=True), False),
    ],
)
def test_only_an_older_configuration_is_outdated(config, is_outdated):
    assert MARKER.outdates(config) == is_outdated


def test_a_restored_configuration_keeps_the_evidence_for_a_second_restore():
    marker = MARKER.following(restored_config("s3://a", Position()))
    assert marker.outdates(replace(ENABLED, state=TierState.CHECKING, position=Position(1, 5), probe="first"))


def test_roll_calls_and_writes_of_head_do_not_rewrite_the_marker():
    assert MARKER.following(replace(ENABLED, roll_call=8, position=Position(2, 10))) is MARKER


def test_disabling_ends_the_bar_and_keeps_the_disk_id():
    marker = MARKER.following(replace(ENABLED, state=TierState.DISABLED))
    assert (marker.bars_older_releases, marker.outdates(None), marker.disk_id) == (False, False, "disk")


def test_the_bar_is_a_stray_log_only_to_older_releases():
    assert TIER_BAR.endswith(".log")
    assert parse_log_name(TIER_BAR) is None
    assert not is_log_stray(TIER_BAR)
