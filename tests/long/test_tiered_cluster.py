"""Secure nodes with a bucket keep ten times their disks' size, erase a topic, and take the rest back."""

import subprocess
import sys

import pytest

from tests.chaos.process import REPOSITORY
from tests.support.programs import require

from . import tiered_cluster


@pytest.mark.long
@pytest.mark.timeout(7200)
def test_small_secure_nodes_keep_erase_and_take_back_their_history_by_the_manual(tmp_path):
    pytest.importorskip("pyspark")
    for program in "etcd", "weed", "curl", "java":
        require(program)
    code = subprocess.run([sys.executable, "-m", tiered_cluster.__name__, tmp_path], cwd=REPOSITORY).returncode
    for image in tmp_path.glob("*.img"):
        image.unlink()
    if code == tiered_cluster.NO_MOUNTS:
        pytest.skip("this system has no mount namespaces")
    assert code == 0
