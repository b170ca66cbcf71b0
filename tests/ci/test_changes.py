"""The tests that concern a change."""

import pytest

from .changes import changed_files, concerned_tests
from .resuming import git

FILES = {
    "bench/load.py": "",
    "tests/support/rig.py": "from bookkeeper.client import writer",
    "tests/long/conftest.py": "",
    "tests/long/campaign/__main__.py": "from ..helper import run",
    "tests/long/helper.py": "from tests.support.rig import Rig",
    "tests/long/test_campaign.py": "COMMAND = ['python', '-m', 'tests.long.campaign']",
    "tests/long/test_page.py": "import bench.load\nPAGE = 'docs/start/tutorial.md'",
    "tests/simulation/test_broker.py": "",
    "tests/unit/test_patched.py": "TARGET = 'bookkeeper.errors.describe'",
    "tests/deploy/test_helm.py": "",
}


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ("src/bookkeeper/client/writer.py", ["long/test_campaign"]),
        ("src/bookkeeper/client/write.py", []),
        ("src/bookkeeper/broker/apis/fetch.py", ["simulation/test_broker"]),
        ("src/bookkeeper/errors.py", ["unit/test_patched"]),
        ("docs/start/tutorial.md", ["long/test_page"]),
        ("bench/load.py", ["long/test_page"]),
        ("deploy/cluster/compose.yaml", ["deploy/test_helm"]),
        ("tests/long/conftest.py", ["long/test_campaign", "long/test_page"]),
        ("tests/unit/test_patched.py", ["unit/test_patched"]),
        ("tests/unit/test_deleted.py", []),
    ],
)
def test_a_change_selects_the_tests_that_use_or_name_it(tmp_path, changed, expected):
    for path, text in FILES.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
    assert concerned_tests(tmp_path, [changed]) == [f"tests/{name}.py" for name in expected]


def test_committed_uncommitted_and_new_files_count_as_changed(tmp_path):
    def commit(*names):
        for name in names:
            (tmp_path / name).write_text(name)
        git(tmp_path, "add", ".")
        git(tmp_path, "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-qm", "files")

    git(tmp_path, "init", "-q")
    commit("same", "edited")
    commit("committed")
    for name in ("edited", "new"):
        (tmp_path / name).write_text("other")
    assert changed_files(tmp_path, "HEAD~1") == ["committed", "edited", "new"]
    with pytest.raises(SystemExit, match="name another"):
        changed_files(tmp_path, "no-such-branch")
