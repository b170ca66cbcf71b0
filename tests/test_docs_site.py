"""The documentation site lists every page and every public name. `make site` checks its links."""

from __future__ import annotations

import importlib.util
import inspect
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import bookkeeper
import bookkeeper.administration
import bookkeeper.spark
import bookkeeper.streams.topics
import bookkeeper.sync

from .support import site
from .support.pages import page, shows
from .support.references import MANUAL, ROOT, relative
from .test_links import links

HANDLES = (bookkeeper.BookKeeper, bookkeeper.LedgerWriter, bookkeeper.LedgerAdvWriter, bookkeeper.LedgerReader)


def navigation() -> list[str]:
    text = (ROOT / "mkdocs.yml").read_text()
    return re.findall(r"^ *- (?:.*: )?(\S+\.md)$", text[text.index("\nnav:") :], re.M)


def calls() -> Iterator[tuple[str, Any]]:
    """Every public function and method for asyncio, by the name that users call it by."""
    yield "connect", bookkeeper.connect
    for handle in HANDLES:
        for name, member in inspect.getmembers(handle, inspect.isfunction):
            if not name.startswith("_"):
                yield f"{handle.__name__}.{name}", member


# --- pages ---


def test_the_navigation_names_every_page_once() -> None:
    pages = {str(path.relative_to(ROOT)) for path in (ROOT / "docs").rglob("*.md")}
    assert sorted(navigation()) == sorted([*pages, *site.TOP_PAGES, *site.API, site.ERRORS])


def test_the_contents_name_every_page_of_the_manual() -> None:
    listed = {f"docs/{target}" for target in links(page("contents.md"))}
    assert {relative(path) for path in MANUAL} - listed == {"docs/contents.md"}


@pytest.mark.parametrize(
    "name", ["develop/web-service", "develop/transactions", "develop/state-machine", "pipelines/aggregation"]
)
def test_a_guide_shows_its_whole_program(name: str) -> None:
    path, code = re.search(r"(?s)This is \[`(examples/\w+\.py)`.*?```python\n(.*?)```", page(f"{name}.md")).groups()
    assert code == (ROOT / path).read_text().partition('"""\n\n')[2]


def test_shown_output_must_match_whole_consecutive_lines() -> None:
    printed = "log\na  1\nb 22\nc 3\n"
    assert all(shows(shown, printed) for shown in ("a 1\nb 22", "b ...", "a 1\n...\nc 3"))
    assert not any(shows(shown, printed) for shown in ("b 2", "1", "a 1\nc 3", "b 22\n...\na 1", "a ... 3"))


def test_the_reference_has_every_public_name() -> None:
    shown = {name for topic in site.API.values() for name in topic.names}
    wanted = {f"bookkeeper.{name}" for name in bookkeeper.__all__} - {"bookkeeper.__version__"}
    wanted -= {f"bookkeeper.{name}" for name in site.error_names()}
    wanted |= {f"bookkeeper.sync.{name}" for name in bookkeeper.sync.__all__}
    wanted |= {f"bookkeeper.spark.{name}" for name in bookkeeper.spark.__all__}
    wanted |= {f"bookkeeper.streams.topics.{name}" for name in bookkeeper.streams.topics.__all__}
    wanted |= {
        f"bookkeeper.administration.{name}" for name in {*bookkeeper.administration.__all__} - {*bookkeeper.__all__}
    }
    wanted |= {f"{group.__module__}.{group.__name__}" for group in site.ADMIN_GROUPS}
    assert shown - {"bookkeeper.sync", "bookkeeper.testing.EmbeddedCluster", "bookkeeper.broker.Broker"} == wanted


def test_the_page_of_errors_names_each_after_what_it_is_derived_from() -> None:
    names = site.error_names()
    assert all(name in site.api_page(site.ERRORS) for name in names)
    for place, name in enumerate(names):
        bases = {base.__name__ for base in getattr(bookkeeper, name).__mro__[1:]}
        assert not bases & set(names[place:]), name


def test_links_to_sources_become_text_and_others_stay() -> None:
    class Known:
        def get_file_from_path(self, path: str) -> object | None:
            return object() if path == "docs/limits.md" else None

    class At:
        class file:  # noqa: N801
            src_uri = "docs/spec/safety.md"

    text = (
        "[a](../../src/bookkeeper/errors.py) [`b`](../limits.md#x) [c](../nowhere.md) [d](https://e.org/f.py) [g](#h)"
    )
    kept = "a [`b`](../limits.md#x) [c](../nowhere.md) [d](https://e.org/f.py) [g](#h)"
    assert site.on_page_markdown(text, At(), None, Known()) == kept  # type: ignore[arg-type]


needs_mkdocs = pytest.mark.skipif(
    not all(map(importlib.util.find_spec, ("mkdocs", "material", "mkdocstrings"))), reason="needs the extra docs"
)


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    """What the site is made of, to be changed at will."""
    for name in ("mkdocs.yml", *site.TOP_PAGES):
        shutil.copy(ROOT / name, tmp_path / name)
    shutil.copytree(ROOT / "docs", tmp_path / "docs")
    (tmp_path / "src").symlink_to(ROOT / "src")
    (tmp_path / "bench").symlink_to(ROOT / "bench")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    (tmp_path / "tests").mkdir()
    for path in (ROOT / "tests").iterdir():  # pages name sources, and the hook is one
        if path.name != "support":
            (tmp_path / "tests" / path.name).symlink_to(path)
    shutil.copytree(ROOT / "tests" / "support", tmp_path / "tests" / "support")
    return tmp_path


def build(root: Path) -> str:
    """What MkDocs complains of; empty if it has made the site."""
    command = [sys.executable, "-m", "mkdocs", "build"]
    environment = {**os.environ, "NO_MKDOCS_2_WARNING": "1"}
    done = subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, check=False)
    return done.stderr if done.returncode else ""


@pytest.mark.long
@needs_mkdocs
def test_the_site_is_built(copy: Path) -> None:
    assert build(copy) == ""
    client = (copy / "build" / "site" / "api" / "client.html").read_text()
    assert 'id="bookkeeper.BookKeeper.create_ledger"' in client
    assert "ack_quorum" in client


@pytest.mark.long
@needs_mkdocs
def test_a_site_with_holes_is_not_built_and_each_is_named(copy: Path) -> None:
    holes = ["no-such-page.md", "streams.md#no-such-heading", "../../src/bookkeeper/no_such_file.py"]
    with (copy / "docs/develop/ledgers.md").open("a") as file:
        file.writelines(f"\n[a]({hole})\n" for hole in holes)
    (copy / "docs/new.md").write_text("# A page that the navigation does not name\n")
    told = [line for line in build(copy).splitlines() if line.startswith(("WARNING", "  - "))]
    for hole in ("no-such-page.md", "#no-such-heading", "no_such_file.py", "new.md"):
        assert sum(hole in line for line in told) == 1, told


# --- docstrings ---


def test_the_public_api_has_docstrings() -> None:
    names = [(name, getattr(bookkeeper, name)) for name in bookkeeper.__all__]
    assert [name for name, value in (*names, *calls()) if not inspect.getdoc(value)] == []


def test_the_synchronous_api_has_docstrings() -> None:
    silent = [
        f"{name}.{member}"
        for name in bookkeeper.sync.__all__
        if isinstance(cls := getattr(bookkeeper.sync, name), type)
        for member, function in inspect.getmembers(cls, inspect.isfunction)
        if not member.startswith("_") and not inspect.getdoc(function)
    ]
    assert silent == []
