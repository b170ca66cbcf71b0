"""Every page: a link leads to a file and a heading, a file or a target of make that is named is there."""

from __future__ import annotations

import re
import subprocess
from functools import cache
from pathlib import Path

import pytest

from .support.references import ROOT, read_page, relative

PACKAGE = ROOT / "src" / "bookkeeper"

GUIDES = (
    ROOT / "CONTRIBUTING.md",
    *(
        ROOT / "docs" / name
        for name in ("concepts/architecture.md", "concepts/guarantees.md", "terms.md", "testing.md", "spec/design.md")
    ),
)
"""Pages that name source files, relative to the repository or to the package."""


FENCED = re.compile(r"^ *```.*?^ *```", re.M | re.S)
QUOTED = re.compile(r"`([^`]+)`")
LINK = re.compile(r"\]\(([^)\s]+)\)")
FILE = re.compile(r"[\w./-]+\.(?:py|md|txt|toml)|[\w-]+(?:/[\w-]+)*/")
TARGET = re.compile(r"^ *make ([a-z][a-z-]*)", re.M)


@cache
def pages() -> list[Path]:
    """All pages of the repository: what git knows, or would."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.md"]
    try:
        listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.splitlines()
    except (OSError, subprocess.CalledProcessError):  # a source archive
        listed = [
            relative(path) for path in (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("tests/**/*.md"))
        ]
    return sorted(path for name in listed if (path := ROOT / name).exists())


def links(text: str) -> list[str]:
    """The relative links of a page, its code left out."""
    return [
        target
        for target in LINK.findall(QUOTED.sub("", FENCED.sub("", text)))
        if "://" not in target and not target.startswith("mailto:")
    ]


@cache
def anchors(path: Path) -> set[str]:
    return read_page(path).anchors


def leads_somewhere(page: Path, target: str) -> bool:
    file, _, anchor = target.partition("#")
    place = (page.parent / file).resolve() if file else page
    return place.exists() and (not anchor or place.suffix != ".md" or anchor in anchors(place))


@pytest.mark.parametrize("page", pages(), ids=relative)
def test_every_link_leads_to_a_file_and_a_heading(page: Path) -> None:
    assert [target for target in links(page.read_text()) if not leads_somewhere(page, target)] == []


@pytest.mark.parametrize("page", GUIDES, ids=relative)
def test_every_file_that_a_guide_names_is_there(page: Path) -> None:
    named = [text for text in QUOTED.findall(FENCED.sub("", page.read_text())) if FILE.fullmatch(text)]
    assert [name for name in named if not any((root / name).exists() for root in (ROOT, PACKAGE))] == []


@pytest.mark.parametrize("page", pages(), ids=relative)
def test_every_target_of_make_that_a_page_names_is_there(page: Path) -> None:
    text = page.read_text()
    code = [*FENCED.findall(text), *QUOTED.findall(FENCED.sub("", text))]
    named = {target for each in code for target in TARGET.findall(each)}
    known = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.M))
    assert named <= known


def test_the_source_and_deployment_files_name_current_pages_and_sections() -> None:
    deployed = [path for path in (ROOT / "deploy").rglob("*") if path.is_file() and path.suffix != ".pyc"]
    for path in (*PACKAGE.rglob("*.py"), *ROOT.glob("examples/*.py"), *deployed):
        text = re.sub(r"""["']\n +f?["']""", "", path.read_text())  # joins the parts of a long string
        for section, name in re.findall(r"""(?:["']([A-Z][\w ]+)["'] in )?(docs/[\w/.-]+\.md)""", text):
            assert (ROOT / name).exists(), path
            assert not section or f"# {section}\n" in (ROOT / name).read_text(), (path, section)


def test_what_counts_as_a_link(tmp_path: Path) -> None:
    text = "[a](b.md) [c](#d) [e](https://f.org) `[g](h)`\n```\n[i](j)\n```\n![k](l.svg)"
    assert links(text) == ["b.md", "#d", "l.svg"]
    (tmp_path / "testing.md").write_text("## Model checking\n")
    assert leads_somewhere(tmp_path / "architecture.md", "testing.md#model-checking")
    assert not leads_somewhere(tmp_path / "architecture.md", "testing.md#no-such-heading")
    assert not leads_somewhere(tmp_path / "architecture.md", "no-such-page.md")
