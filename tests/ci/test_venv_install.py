"""uv gets pip's configuration, and pip takes over where uv cannot do the work."""

import os

import pytest

from tools import venv_install


@pytest.fixture
def configuration(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("PIP_") or name.endswith("_CA_BUNDLE")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", str(tmp_path / "pip.conf"))
    return tmp_path / "pip.conf"


def test_settings_are_translated_with_the_precedence_of_pip(configuration, monkeypatch, tmp_path):
    configuration.write_text(
        "[global]\nquiet = 1\nindex-url = file:///global\ncert = /global.pem\n"
        f"extra-index-url =\n  file:///a\n  file:///b\nfind-links = {tmp_path} {tmp_path}/missing\n"
        "[install]\nindex-url = file:///install\n[download]\nindex-url = file:///download\n"
    )
    monkeypatch.setenv("PIP_CERT", "/my certificates.pem")
    expected = {
        "UV_DEFAULT_INDEX": "file:///install",
        "UV_INDEX": "file:///a file:///b",
        "UV_FIND_LINKS": str(tmp_path),
        "SSL_CERT_FILE": "/my certificates.pem",
    }
    assert venv_install.uv_variables(venv_install.find_pip()[1]).items() >= expected.items()


@pytest.mark.parametrize(
    ("statuses", "settings", "installer", "calls", "status"),
    [
        ({"uv": 0, "pip": 0}, "", "", "uv", 0),
        ({"uv": 1, "pip": 0}, "", "", "uv pip", 0),
        ({"uv": 1, "pip": 3}, "", "", "uv pip", 3),
        ({"pip": 0}, "", "", "pip pip", 0),
        ({"uv": 0, "pip": 0}, "global.no-index='true'", "", "pip", 0),
        ({"uv": 0, "pip": 0}, "", "pip", "pip", 0),
    ],
)
def test_pip_is_the_fallback(tmp_path, monkeypatch, statuses, settings, installer, calls, status):
    for name, code in statuses.items():
        (tmp_path / name).write_text(f"#!/bin/sh\necho {name} >> '{tmp_path}/calls'\nexit {code}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("INSTALLER", installer)
    monkeypatch.setattr(venv_install, "BIN", tmp_path)
    monkeypatch.setattr(venv_install, "find_pip", lambda: ([tmp_path / "pip"], settings))
    assert venv_install.install(["package"]) == status
    assert (tmp_path / "calls").read_text().split() == calls.split()
