"""Import rules and other structural rules, checked on the source (see docs/concepts/architecture.md)."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

import bookkeeper

ROOT = Path(__file__).parent.parent / "src" / "bookkeeper"

LAYERS: dict[str, int] = {
    "types": 0,
    "errors": 0,
    "histogram": 0,
    "compiled": 0,
    "config": 0,
    "promises": 0,
    "properties": 0,
    "record_format": 0,
    "runtime": 0,
    "tls_files": 0,
    "units": 0,
    "version": 0,
    "protocol": 1,
    "security": 1,
    "quorum": 1,
    "metadata": 2,
    "bucket": 3,
    "bookie": 4,
    "client": 4,
    "web": 4,
    "autorecovery": 5,
    "settings": 5,
    "streams": 5,
    "topics": 6,
    "restoring": 7,
    "namespace": 8,
    "doctor": 9,
    "peers": 9,
    "processes": 9,
    "spark": 9,
    "administration": 10,
    "ingest": 10,
    "sites": 11,
    "tables": 11,
    "http_api": 11,
    "sync": 11,
    "console": 12,
    "node": 12,
    "broker": 12,
    "testing": 13,
    "cli": 13,
}
"""A package imports only from lower layers. The packages of layer 0 may also import each other."""

UNLAYERED = {"__init__", "__main__"}
"""These may import anything, and no layer imports them."""

FACADES = ("streams/__init__.py", "streams/topics/", "spark/__init__.py")
"""The manual's import paths for names that higher layers define."""

SIDE_EFFECT_MODULES = {
    "multiprocessing", "os", "queue", "random", "secrets", "select", "shutil", "signal", "socket",
    "ssl", "subprocess", "tempfile", "threading", "time", "uuid", "concurrent",
}  # fmt: skip

SIDE_EFFECTS_ALLOWED = (
    "compiled.py",
    "runtime/",
    "cli/",
    "processes/",
    "node/",
    "settings/",
    "spark/",
    "ingest/",
    "tables/",
    "metadata/stores/sqlite/",
    "metadata/stores/zookeeper/",
    "sync/",
    "testing/",
    "security/",
    "metadata/stores/etcd/local_server",
    "administration/backup/files.py",
)
"""The runtime, the commands, and drivers that own a thread."""

PRIVATE_USES_ALLOWED = {
    "spark/launch.py": "_jvm",  # PySpark has no public way to clear a system property
    # The blocking reader takes buffered records on the caller's thread, without a round trip to the event loop.
    "sync/streams.py": (
        "_closes _continues _cursor _defer _iteration_ended _parsed _ready _right _stop_prefetching _wait_for"
    ),
    "sync/topics.py": "_send",
    "sync/topic_reads.py": "_read_batches",
    # Streams need operations that the ledger client does not offer to applications.
    "streams/ledgers.py": "_check_open _create_writer _metadata",
    "streams/reading/lost.py": "_context _digest",
    # The commands and restores need operations that streams and topics do not offer to applications.
    "namespace/tools/management.py": "_delete _for_query",
    "namespace/tools/outline.py": "_newest",
    "restoring/topics.py": "_changes _register",
    # This one is PySpark's; `metadata` happens to use the name too.
    "spark/jobs/running.py": "_jvm",
    # Likewise, these are PyIceberg's and grpclib's.
    "tables/formats/iceberg/snapshots.py": "_apply",
    "node/gateway/calls.py": "_protocol_factory",
}
"""The private members of other packages that a file may use."""

NAMED_TUPLE_API = {"_asdict", "_fields", "_make", "_replace"}

EXAMINED_NODES = {
    ast.AnnAssign, ast.AsyncFunctionDef, ast.Attribute, ast.Call, ast.ClassDef, ast.FunctionDef, ast.Import,
    ast.ImportFrom, ast.Name, ast.arg,
}  # fmt: skip
"""`Module` skips all other nodes at once, which are most of a tree."""


def is_private(name):
    return name.startswith("_") and not name.endswith("__") and name not in NAMED_TUPLE_API


def last_name(node):
    """Return `writer` for `writer`, `self._writer` or `self.appender.writer`."""
    return getattr(node, "id", getattr(node, "attr", "")).lstrip("_")


def package_of(*name):
    """Return the package that defines an imported name, which may be a public one of `bookkeeper`."""
    return bookkeeper._HOMES.get(name[1], name[1]).partition(".")[0]


class Module:
    """What the rules need to know about one source file, collected in a single pass."""

    def __init__(self, path, source=None):
        self.path = path.relative_to(ROOT).as_posix()
        *package, stem = path.relative_to(ROOT.parent).with_suffix("").parts
        self.name = tuple(package) if stem == "__init__" else (*package, stem)
        self.top = (*package, stem)[1]
        self.imports = []  # (line, absolute name as a tuple)
        self.absolute_from_imports = []  # (line, top-level name)
        self.calls = []  # (line, name of a plain function)
        self.defined = set()  # names of functions, classes, variables and attributes of `self`
        self.private_uses = []  # (line, last name of the object, attribute), except on `self`
        self.driver_uses = []  # lines that take a metadata driver from another object
        self.annotations = []  # (variable, a name in its type)
        self.origins = {}  # imported name -> our package that it comes from
        tree = ast.parse(source or path.read_text())
        self.documented = not tree.body or bool(ast.get_docstring(tree))
        for node in ast.walk(tree):
            if type(node) not in EXAMINED_NODES:
                continue
            self._collect_members(node)
            if isinstance(node, ast.Attribute) and node.attr == "driver" and last_name(node.value) != "self":
                self.driver_uses.append(node.lineno)
            if isinstance(node, ast.Import):
                self.imports += [(node.lineno, tuple(alias.name.split("."))) for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                base = package[: len(package) - node.level + 1] if node.level else []
                origin = (*base, *(node.module.split(".") if node.module else ()))
                self.imports += [(node.lineno, (*origin, alias.name)) for alias in node.names]
                if not node.level:
                    self.absolute_from_imports.append((node.lineno, origin[0]))
                else:
                    self.origins |= {
                        alias.asname or alias.name: package_of(*origin, alias.name) for alias in node.names
                    }
            elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
                self.calls.append((node.lineno, node.func.id))

    def _collect_members(self, node):
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                self.defined.add(node.name)
            case ast.Name(id=name, ctx=ast.Store()) | ast.Attribute(value=ast.Name(id="self" | "cls"), attr=name):
                self.defined.add(name)
            case ast.Attribute(attr=name) if is_private(name):
                self.private_uses.append((node.lineno, last_name(node.value), name))
            case ast.arg() | ast.AnnAssign() if node.annotation:
                variable = node.arg if isinstance(node, ast.arg) else last_name(node.target)
                self.annotations += [(variable, last_name(part)) for part in ast.walk(node.annotation)]

    def uses(self, modules, functions):
        """Where the file imports one of the modules or calls one of the functions."""
        found = [f"{self.path}:{line} imports {name[0]}" for line, name in self.imports if name[0] in modules]
        return found + [f"{self.path}:{line} calls {name}" for line, name in self.calls if name in functions]


@pytest.fixture(scope="module")
def modules():
    found = [Module(path) for path in sorted(ROOT.rglob("*.py"))]
    assert found
    return found


def may_import(source, target):
    if source == target or source in UNLAYERED:
        return True
    if target not in LAYERS:
        return target not in UNLAYERED  # otherwise a name of the public API
    return LAYERS[target] < LAYERS[source] or LAYERS[target] == LAYERS[source] == 0


def test_imports_go_down_the_layers(modules):
    unknown = {module.top for module in modules} - set(LAYERS) - UNLAYERED
    assert not unknown, "assign a layer here and in docs/concepts/architecture.md"
    upward = [
        f"{module.path}:{line} imports {'.'.join(name)}"
        for module in modules
        if not module.path.startswith(FACADES)
        for line, name in module.imports
        if name[0] == "bookkeeper" and len(name) > 1 and not may_import(module.top, package_of(*name))
    ]
    assert not upward, "\n".join(upward)


def test_the_manual_lists_the_same_layers():
    page = (ROOT.parents[1] / "docs/concepts/architecture.md").read_text()
    listed = {name: int(layer) for layer, name in re.findall(r"(?m)^\| ([1-9]\d*) \| `(\w+)", page)}
    assert listed == {name: layer for name, layer in LAYERS.items() if layer}


def test_the_broker_imports_only_formats_and_shared_state_from_streams(modules):
    names = [name for module in modules if module.top == "broker" for _, name in module.imports]
    allowed = {"formats", "dlsn", "context", "brokers"}
    assert {name[2] for name in names if name[1:2] == ("streams",)} <= allowed


def foreign_private_uses(modules):
    """Yield (path, line, name) for each use of a private name of another package.

    If both packages define the name, the object counts as foreign when its package annotates a variable of that name
    with a class of the other one, as in `namespace: Namespace`.
    """
    definers, types = defaultdict(set), defaultdict(set)
    for module in modules:
        for name in module.defined:
            definers[name].add(module.top)
        for variable, name in module.annotations:
            types[module.top, variable].add(module.origins.get(name))
    for module in modules:
        for line, name in module.imports:
            if name[0] == "bookkeeper" and len(name) > 2 and name[1] != module.top and is_private(name[-1]):
                yield module.path, line, name[-1]
        for line, variable, name in module.private_uses:
            others = {top for top in definers[name] - {module.top} if may_import(module.top, top)}
            if module.top in definers[name]:
                others &= types[module.top, variable] | {module.origins.get(variable)}
            if others:
                yield module.path, line, name


def test_packages_use_no_private_members_of_others(modules):
    allowed = {(path, name) for path, names in PRIVATE_USES_ALLOWED.items() for name in names.split()}
    uses = list(foreign_private_uses(modules))
    found = [f"{path}:{line} uses {name}" for path, line, name in uses if (path, name) not in allowed]
    assert not found, "extend the other package's interface instead:\n" + "\n".join(found)
    assert not allowed - {(path, name) for path, _, name in uses}, "remove these from PRIVATE_USES_ALLOWED"


def test_the_private_member_rule_tells_own_objects_from_foreign_ones():
    lower = "class Log:\n def _lock(self): self._tree = 1"
    upper = """from ..streams.log import Log, _LIMIT
class Partition:
    def copy(self, other: Partition, log: Log):
        self._tree = other._tree
        self._log._tree
        unknown()._lock()
"""
    found = foreign_private_uses([Module(ROOT / "streams/log.py", lower), Module(ROOT / "broker/a.py", upper)])
    assert sorted(use[1:] for use in found) == [(1, "_LIMIT"), (5, "_tree"), (6, "_lock")]


def test_side_effects_go_through_the_runtime(modules):
    """SR-1, SR-2, SR-3, SR-4."""
    restricted = [module for module in modules if not module.path.startswith(SIDE_EFFECTS_ALLOWED)]
    found = [use for module in restricted for use in module.uses(SIDE_EFFECT_MODULES, {"open"})]
    assert not found, "use bookkeeper.runtime:\n" + "\n".join(found)


def test_there_are_no_import_cycles(modules):
    """Among the children of each package. A subpackage counts as one node, and type-only imports count too."""
    known = {module.name for module in modules}
    graph = defaultdict(set)
    for module in modules:
        if module.path.startswith(FACADES):
            continue
        for _, name in module.imports:
            target = name if name in known else name[:-1]
            if target not in known:
                continue
            for depth in range(2, min(len(module.name), len(target)) + 1):
                if module.name[:depth] != target[:depth]:
                    graph[".".join(module.name[:depth])].add(".".join(target[:depth]))
                    break
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as cycle:
        pytest.fail("import cycle: " + " -> ".join(reversed(cycle.args[1])))


READ_INTERFACES = {
    "broker/": set(),
    "spark/streaming/": {"reading.cursor", "reading.history", "reading.ranges", "reading.seek", "stream.Stream"},
}


def test_the_broker_and_spark_leave_reading_to_the_cursor(modules):
    """The broker reaches it through `topics.partition_reader`."""
    for folder, allowed in READ_INTERFACES.items():
        names = [name for module in modules if module.path.startswith(folder) for _, name in module.imports]
        inner = [name[2:4] for name in names if name[:2] == ("bookkeeper", "streams")]
        assert {".".join(name) for name in inner if name[0] in ("reading", "stream")} == allowed


def test_imports_within_the_package_are_relative(modules):
    absolute = [
        f"{module.path}:{line}"
        for module in modules
        for line, name in module.absolute_from_imports
        if name == "bookkeeper"
    ]
    assert not absolute, "\n".join(absolute)


def test_every_module_has_a_docstring(modules):
    assert [module.path for module in modules if not module.documented] == []


def test_no_data_is_run_as_code(modules):
    """SEC-54. A Spark job exchanges pickles only with its own tasks, as PySpark does for an RDD."""
    unsafe = {"pickle", "marshal", "shelve", "dill", "cloudpickle"}
    (use,) = (use for module in modules for use in module.uses(unsafe, {"eval", "exec"}))
    assert use.startswith("spark/jobs/running.py:")
    assert use.endswith("imports pickle")


FRONT_ENDS = ("cli/", "http_api/api/", "console/")
USERS_OF_THE_DRIVER = ("cli/session.py", "cli/shell/offline/")
"""The first opens a command's connection. The offline tools work on the files of a stopped bookie."""
METADATA_WITHOUT_A_DRIVER = {
    "uri", "configured_service_uri", "formats", "ledger_metadata", "local_server", "BookieServiceInfo", "Endpoint",
    "check_path",
}  # fmt: skip


def test_commands_routes_and_the_console_leave_the_metadata_driver_to_admin(modules):
    found = []
    for module in modules:
        if module.path.startswith(FRONT_ENDS) and not module.path.startswith(USERS_OF_THE_DRIVER):
            found += [f"{module.path}:{line} uses a driver" for line in module.driver_uses]
            found += [
                f"{module.path}:{line} imports {'.'.join(name)}"
                for line, name in module.imports
                if name[:2] == ("bookkeeper", "metadata") and METADATA_WITHOUT_A_DRIVER.isdisjoint(name)
            ]
    assert not found, "add an operation to `Admin` instead:\n" + "\n".join(found)
