"""The real-process scenarios of spec safety §7.2."""

import os
import subprocess
import sys

import pytest

from bookkeeper.bookie.storage.engines import ENGINES
from tests.support.programs import require

from .process import REPOSITORY

pytestmark = [pytest.mark.long, pytest.mark.zookeeper]
needs_mounts = pytest.mark.skipif(
    os.geteuid() != 0 or not os.path.exists("/dev/loop-control"), reason="needs root and loop devices"
)


def chaos(*arguments):
    return subprocess.run(
        [sys.executable, "-m", "tests.chaos", *arguments], cwd=REPOSITORY, text=True, capture_output=True
    )


def survives(*steps):
    done = chaos(*steps)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.endswith("lost = 0\n")


@needs_mounts
def test_power_loss_and_full_disks():
    """RT-3, RT-4, RT-13."""
    survives("power_loss", "full_disk")


def test_crashes_during_replay_and_compaction():
    """RT-5, RT-23, RT-24."""
    survives("kill_during_replay", "kill_during_compaction")


def test_pauses_and_limits():
    """RT-7, RT-8, RT-32, RT-33."""
    survives("pause_and_fence_client", "pause_bookie", "exhaust_descriptors", "step_clock")


def test_network_faults():
    """RT-9, RT-10, RT-11, RT-12, RT-25."""
    survives("partition", "half_open_connections", "reset_connections", "garble_traffic", "slow_bookie")


def test_failing_and_slow_syncs():
    """RT-14, RT-15."""
    survives("sync_error", "sync_stall")


def test_disk_outages_end_without_an_operator():
    """LV-9."""
    survives("--transient", "journal_outage", "storage_outage", "pause_ledger_disks")


@needs_mounts
@pytest.mark.parametrize("engine", ENGINES)
def test_a_long_shared_outage_of_filled_disks_ends_without_an_operator(engine):
    command = [sys.executable, "-m", "tests.chaos.shared_outage", engine]
    done = subprocess.run(command, cwd=REPOSITORY, text=True, capture_output=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_emptied_bookies():
    """RT-17."""
    survives("replace_disks_under_idle_writer", "refill_disk", "format_without_decommission")


def test_moved_disks_and_addresses():
    survives("swap_mounts", "roll_back_disks", "reuse_address")


def test_bookies_that_stay_registered_but_do_not_work():
    survives("hang_disks", "refuse_connections")


def test_zookeeper_faults():
    """RT-19."""
    survives("leader_loss", "store_outage", "pause_store_server", "take_over_during_lag")


def test_etcd_faults():
    require("etcd")
    steps = ("compact_behind_watchers", "leader_loss+kill_bookies", "pause_store_server", "take_over_during_lag")
    survives("--store", "etcd", *steps)


def test_maintenance():
    survives("rolling_restart", "drain", "repair_by_hand", "rebuild_indexes", "wrong_commands")


def test_restored_metadata():
    survives("reinitialise_metadata", "back_up_and_restore", "restore_old_snapshot")
