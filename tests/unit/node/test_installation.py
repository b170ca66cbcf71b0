"""`tests/deploy/test_systemd.py` installs a node under a real systemd."""

from importlib.resources import files
from pathlib import Path


def test_the_installed_unit_is_the_one_that_the_manual_copies():
    packaged = (files("bookkeeper.node") / "bookkeeper-node.service").read_text()
    assert packaged == (Path(__file__).parents[3] / "deploy/bookkeeper-node.service").read_text()
