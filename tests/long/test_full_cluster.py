"""A cluster that a forgotten subscriber has filled still serves groups, and `doctor` shows the way out."""

import subprocess
import sys

import pytest

from tests.chaos.process import REPOSITORY
from tests.support.programs import require

from . import full_cluster


@pytest.mark.long
def test_a_full_cluster_takes_writes_again_by_the_advice_of_doctor(tmp_path):
    require("etcd")
    code = subprocess.run([sys.executable, "-m", full_cluster.__name__, tmp_path], cwd=REPOSITORY).returncode
    for image in tmp_path.glob("*.img"):
        image.unlink()
    if code == full_cluster.NO_MOUNTS:
        pytest.skip("this system has no mount namespaces")
    assert code == 0
