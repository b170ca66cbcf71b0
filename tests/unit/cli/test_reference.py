"""The generated reference pages are complete and up to date."""

from __future__ import annotations

from pathlib import Path

import pytest

from bookkeeper.broker import BrokerConfiguration
from bookkeeper.cli.reference import PAGES, all_commands, descriptions
from bookkeeper.config import ClientConfiguration, ServerConfiguration, StoreSettings

DOCS = Path(__file__).parents[3] / "docs"


@pytest.mark.parametrize("name", PAGES)
def test_the_page_is_up_to_date(name: str) -> None:
    assert (DOCS / name).read_text() == PAGES[name](), f"docs/{name} is stale: `make docs` writes it"


@pytest.mark.parametrize("kind", [ServerConfiguration, ClientConfiguration, BrokerConfiguration])
def test_every_setting_has_a_description(kind):
    described = descriptions(StoreSettings) | descriptions(kind)
    assert [key for key in kind.model_fields if not described.get(key, "").strip()] == []


def test_every_command_and_option_has_help():
    commands = all_commands().items()
    assert [path for path, command in commands if not command.help] == []
    assert [(path, param.name) for path, command in commands for param in command.params if not param.help] == []
