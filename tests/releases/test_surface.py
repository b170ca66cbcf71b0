"""Everything that the last release offered is still there, and every change since was made on purpose."""

import ast
import inspect
import pkgutil
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

import bookkeeper
import bookkeeper.administration
import bookkeeper.streams

from .archives import NEWEST
from .surface import PARTS, parameters

ADDITIONS = Path(__file__).with_name("additions.txt")
REMOVALS = Path(__file__).with_name("removals.txt")


def entries(path):
    return [line for line in path.read_text().splitlines() if line and not line.startswith("#")]


def released_facts(part):
    lines = (NEWEST / "surface.txt").read_text().splitlines()
    return {line.partition(" ")[2] for line in lines if line.startswith(f"{part} ")}


def breaks(released, current):
    removed = {fact for fact in released - current if not fact.endswith(" required")}
    demanded = {fact for fact in current - released if fact.endswith(" required") and fact.split()[0] in released}
    return sorted(removed | demanded)


@pytest.mark.parametrize("part", PARTS)
def test_released_surface_is_kept(part):
    if part == "api":
        pytest.importorskip("pyspark")
    current = set(PARTS[part]())
    found = breaks(released_facts(part), current)
    patterns = [line.partition(" ")[2] for line in entries(REMOVALS) if line.startswith(f"{part} ")]
    unexplained = [fact for fact in found if not any(fnmatchcase(fact, pattern) for pattern in patterns)]
    assert current
    assert not unexplained, f"keep these working, or explain them in the changelog and {REMOVALS.name}"
    assert not [pattern for pattern in patterns if not any(fnmatchcase(fact, pattern) for fact in found)]


def test_every_dotted_name_in_the_last_releases_manual_resolves():
    pytest.importorskip("pyspark")
    names = entries(NEWEST / "manual-names.txt")
    assert "bookkeeper.streams.topics.acls.Acl" in names
    for name in names:
        pkgutil.resolve_name(name)


def new_names():
    """Return the public names added since the release. The blocking API is omitted: it must equal the asyncio one."""
    released = released_facts("api")
    names = {fact.split()[0] for fact in PARTS["api"]()} - {fact.split()[0] for fact in released}
    aliases = ["bookkeeper.sync."]
    for module in (bookkeeper.administration, bookkeeper.streams):
        aliases += [f"{module.__name__}.{name}." for name in module.__all__ if name in bookkeeper.__all__]
    return {name for name in names if not name.startswith(tuple(aliases))}


def test_every_new_public_name_is_listed():
    pytest.importorskip("pyspark")
    rows = [line.split(":") for line in entries(ADDITIONS)]
    listed = {f"{owner}.{name}" for owner, names in rows for name in names.split()}
    new = new_names()
    assert not new - listed, f"a public name is kept forever: make these private, or list them in {ADDITIONS.name}"
    assert not listed - new, f"remove these from {ADDITIONS.name}: they are released, or gone"


def test_type_checkers_see_the_names_that_are_loaded():
    imports = (node for node in ast.walk(ast.parse(inspect.getsource(bookkeeper))) if isinstance(node, ast.ImportFrom))
    exported = {each.name: node.module for node in imports for each in node.names if each.asname == each.name}
    assert exported == bookkeeper._HOMES


@pytest.mark.parametrize(
    ("changed", "compatible"),
    [
        (lambda a, b=1, c=2: None, True),
        (lambda a=0, b=1: None, True),
        (lambda a: None, False),
        (lambda a, b: None, False),
        (lambda a, *, b=1: None, False),
        (lambda a, c=2, b=1: None, False),
        (lambda a, b=1, *, c: None, False),
    ],
)
def test_guard_tells_additions_from_breaks(changed, compatible):
    released = {"f", *parameters("f", lambda a, b=1: None)}
    assert (not breaks(released, {"f", *parameters("f", changed)})) == compatible
