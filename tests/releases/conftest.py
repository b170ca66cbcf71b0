import pytest

from bookkeeper.spark.session import close_idle
from tests.long.process import ROOT
from tests.support.golden import extract

from .archives import CURRENT, upgrade
from .record import write_archive


@pytest.fixture(scope="session")
def current_archives(tmp_path_factory):
    return tmp_path_factory.mktemp("current")


@pytest.fixture
def unpacked(archive, current_archives, tmp_path, monkeypatch):
    """Unpack the test's parameter `archive` into a new working directory."""
    if archive.parent == CURRENT and not (archive := current_archives / archive.name).exists():
        write_archive(ROOT / "src", archive)
    extract(archive, tmp_path)
    monkeypatch.chdir(tmp_path)
    yield
    close_idle()  # all archives have the same URI, so the next test would reuse a connection to this one


@pytest.fixture
def upgraded(unpacked):
    """Like `unpacked`, after `metadata upgrade`."""
    upgrade()
