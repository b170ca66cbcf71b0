"""The gate checks every guarantee, and opens stored data of every release."""

import subprocess
import sys

from tests.mutations.guarantees import CASES
from tests.releases.record import RELEASES

from .__main__ import GATE, ROOT
from .plugin import read_progress
from .stages import STAGES

STORED_DATA = "tests/releases/test_stored_clusters.py", "tests/releases/test_failed_disks.py"


def guarantees():
    """Return the first cell of each row of the page's table."""
    lines = (ROOT / "docs/concepts/guarantees.md").read_text().splitlines()
    return [line.split("|")[1].strip() for line in lines if line.startswith("|")][2:]


def in_the_gate(paths, progress):
    stages = [f"--stage={stage}" for stage in STAGES if stage in GATE]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-m", "", *stages, f"--progress={progress}", *paths]
    subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.DEVNULL)
    return read_progress(progress).keys()


def test_each_guarantee_has_one_case():
    rows = guarantees()
    found = {row: [words for words in CASES if words in row] for row in rows}
    assert not [row for row in rows if len(found[row]) != 1], "add a case and a bug to tests/mutations/guarantees.py"
    assert sorted(words for (words,) in found.values()) == sorted(CASES)


def test_the_gate_runs_each_case_and_opens_data_of_each_release(tmp_path):
    paths = {*STORED_DATA, *(test_id.partition("::")[0] for test_id in CASES.values())}
    selected = in_the_gate(sorted(paths), tmp_path / "progress")
    assert set(CASES.values()) - {*selected, *(test_id.partition("[")[0] for test_id in selected)} == set()
    opened = {each.partition("[")[2].rstrip("]").partition("-")[0] for each in selected if each.startswith(STORED_DATA)}
    assert {release.name for release in RELEASES} - opened == set()
