"""Only `streams/catalog/` writes the metadata of streams, and only `transact` repeats a change after a conflict."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent / "src" / "bookkeeper"
CATALOG = "streams/catalog/"

TREE_WRITES = {"commit", "create", "write", "delete", "make", "create_ephemeral"}
TRANSACTION_WRITES = {"put", "make", "delete", "include"}
WRITE_OPERATIONS = {"Create", "Write", "Delete"}
REFUSALS = {"RecordRefused", "RecordChanged", "RecordExists", "NoSuchRecord", "RecordNotEmpty"}

WRAPPERS = ("metadata/", "client/store.py", "streams/shared_reads.py")
"""These implement the tree of records, or pass its calls on."""

OTHER_OWNERS = ("topics/", "broker/cluster/", "node/profiles.py", "autorecovery/", "client/placement/")
"""These write records of their own: Kafka's, and the cluster's."""

STREAM_PATH_NAMES = {"paths", "_paths", "LogPaths", "settings_path", "sink_path"}
"""An expression with one of these names stands for the path of a stream's record."""

DIRECT_COMMITS = {"segments.py", "allocation.py", "locks.py", "records.py"}
"""The modules of the catalog that write without a transaction function. Its `__init__.py` says why."""


def last_name(node):
    """Return `tree` for `tree`, `self._tree` or `context.tree`."""
    return getattr(node, "id", getattr(node, "attr", "")).lstrip("_")


def names_in(node):
    return {getattr(part, "id", getattr(part, "attr", "")) for part in ast.walk(node)}


def operation_name(node):
    return node.name if isinstance(node, ast.alias) else last_name(node.func)


def write_kind(node):
    """Return how a node of a syntax tree changes records: on the "tree", in a "tx" or as an "operation"; or None."""
    if isinstance(node, ast.alias | ast.Call) and operation_name(node) in WRITE_OPERATIONS:
        return "operation"
    if isinstance(node, ast.Attribute):
        receiver = last_name(node.value)
        if node.attr in {"tree": TREE_WRITES, "tx": TRANSACTION_WRITES}.get(receiver, ()):
            return receiver
    return None


def writes(syntax):
    return [node for node in ast.walk(syntax) if write_kind(node)]


def writes_to_streams(syntax):
    calls = [node for node in ast.walk(syntax) if isinstance(node, ast.Call) and node.args]
    changes = [call for call in calls if write_kind(call) or write_kind(call.func)]
    return [call for call in changes if names_in(call.args[0]) & STREAM_PATH_NAMES]


def retries_by_hand(syntax):
    """Return the places where a `while` loop, or a loop over attempts, goes on after the store has refused a change."""
    found = []
    for loop in ast.walk(syntax):
        counts_attempts = isinstance(loop, ast.For) and "range" in names_in(loop.iter)
        if not counts_attempts and not isinstance(loop, ast.While):
            continue
        for node in ast.walk(loop):
            is_suppressed = isinstance(node, ast.Call) and last_name(node.func) == "suppress"
            if is_suppressed and names_in(node) & REFUSALS:
                found.append(node)
            is_caught = isinstance(node, ast.ExceptHandler) and node.type and names_in(node.type) & REFUSALS
            if is_caught and not isinstance(node.body[-1], ast.Return | ast.Raise | ast.Break):
                found.append(node)
    return found


@pytest.fixture(scope="module")
def sources():
    """The syntax trees of the files that could change a record, by path."""
    texts = {path.relative_to(ROOT).as_posix(): path.read_text() for path in sorted(ROOT.rglob("*.py"))}
    return {path: ast.parse(text) for path, text in texts.items() if re.search(r"tree\b|Transaction", text)}


def places(sources, find, is_checked):
    return [f"{path}:{node.lineno}" for path, syntax in sources.items() if is_checked(path) for node in find(syntax)]


def test_only_the_owners_of_records_write(sources):
    found = places(sources, writes, lambda path: not path.startswith((CATALOG, *WRAPPERS, *OTHER_OWNERS)))
    assert not found, "add a function to streams/catalog/ instead"


def test_the_owners_of_other_records_leave_those_of_streams_to_the_catalog(sources):
    found = places(sources, writes_to_streams, lambda path: path.startswith(OTHER_OWNERS))
    assert not found, "add a function to streams/catalog/ instead"


def test_the_catalog_makes_its_changes_in_transaction_functions(sources):
    catalog = {path.removeprefix(CATALOG): syntax for path, syntax in sources.items() if path.startswith(CATALOG)}
    direct = {name for name, syntax in catalog.items() if "tree" in map(write_kind, writes(syntax))}
    assert direct == DIRECT_COMMITS


def test_no_loop_handles_conflicts_by_hand(sources):
    found = places(sources, retries_by_hand, lambda path: path.startswith(("streams/", "restoring/")))
    assert not found, "use `transact` instead"


@pytest.mark.parametrize(
    ("find", "code"),
    [
        (writes, "self._tree.make(path)"),
        (writes, "partial(context.tree.create, path)"),
        (writes, "tx.put(path, data)"),
        (writes, "from ..metadata.tree import Delete"),
        (writes_to_streams, "writer.commit(Write(writer.paths.reused, b''))"),
        (writes_to_streams, "tx.put(settings_path(namespace, name), data)"),
        (retries_by_hand, "for _ in range(9):\n with suppress(RecordChanged):\n  return change()"),
        (retries_by_hand, "while True:\n try:\n  return change()\n except (RecordExists, OSError):\n  continue"),
    ],
)
def test_each_rule_finds_its_violation(find, code):
    assert find(ast.parse(code))
