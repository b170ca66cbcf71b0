"""`tests/deploy/test_systemd.py` installs a node under a real systemd."""

import sys
from importlib.resources import files
from pathlib import Path

import pytest

from bookkeeper.errors import ConfigurationError
from bookkeeper.node import installation
from bookkeeper.node.installation import Installation


def test_the_installed_unit_is_the_one_that_the_manual_copies():
    packaged = (files("bookkeeper.node") / "bookkeeper-node.service").read_text()
    assert packaged == (Path(__file__).parents[3] / "deploy/bookkeeper-node.service").read_text()


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """A folder that stands for `/`. The unit hides its `home`, and the service's PATH is its `bin`."""
    for name in "opt/bookkeeper", "opt/python", "home/python", "home/node.properties", "bin/etcd", "opt/etcd":
        (path := tmp_path / name).parent.mkdir(exist_ok=True)
        path.parent.chmod(0o755)
        path.touch()
        path.chmod(0o755)
    is_accessible = installation._is_accessible
    monkeypatch.setattr(
        installation, "_is_accessible", lambda path: tmp_path not in path.parents or is_accessible(path)
    )
    monkeypatch.setattr(installation, "_HIDDEN", [tmp_path / "home"])
    monkeypatch.setattr(installation, "_SERVICE_PATH", str(tmp_path / "bin"))
    monkeypatch.setenv("PATH", str(tmp_path / "opt"))
    return tmp_path


def check(machine, *options, interpreter=sys.executable):
    plan = Installation(Path("host1.join"), options, program=machine / "opt/bookkeeper", interpreter=Path(interpreter))
    plan._check_programs()
    plan._check_settings_files()


def test_a_python_in_a_home_directory_is_refused_also_behind_a_link(machine):
    check(machine, interpreter=machine / "opt/python")
    (link := machine / "opt/link").symlink_to(machine / "home/python")
    with pytest.raises(ConfigurationError, match=r"its unit hides .*/home, which has .*/home/python"):
        check(machine, interpreter=link)


def test_an_environment_that_only_root_can_read_is_refused(machine):
    (machine / "opt").chmod(0o700)
    with pytest.raises(ConfigurationError, match=r"the user bookkeeper may not read .*/opt:"):
        check(machine)


def test_etcd_must_be_where_the_service_finds_it(machine):
    (etcd := machine / "bin/etcd").unlink()
    with pytest.raises(ConfigurationError, match="opt/etcd is not on the PATH of systemd's services"):
        check(machine)
    etcd.symlink_to(machine / "home/python")
    with pytest.raises(ConfigurationError, match="its unit hides"):
        check(machine)


@pytest.mark.parametrize("spelling", ["--conf {}", "--conf={}", "-c {}", "-c{}"])
def test_the_settings_file_must_be_one_that_the_service_can_read(machine, spelling):
    check(machine, "--broker", *spelling.format(machine / "opt/python").split())
    obstacles = {"node.properties": "relative", machine / "home/node.properties": "hides", machine / "no": "not a file"}
    for path, obstacle in obstacles.items():
        with pytest.raises(ConfigurationError, match=obstacle):
            check(machine, *spelling.format(path).split())
