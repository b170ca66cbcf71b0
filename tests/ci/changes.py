"""Finds the test files that concern changed files. This is a heuristic for daily work; the release set runs all tests.

Nearly every test reaches nearly all of the package through its imports, so those are followed only among the tests,
their helpers and the benchmarks.
"""

import ast
import re
import subprocess
import sys
from pathlib import PurePosixPath

from .resuming import git

PACKAGE = "src/bookkeeper/"


def changed_files(root, base):
    """Return the files that differ from the common ancestor of `base` and HEAD, including uncommitted and new ones."""
    try:
        ancestor = git(root, "merge-base", base, "HEAD").decode().strip()
    except subprocess.CalledProcessError:
        sys.exit(f"{base} is no commit or branch with a common history: name another, as in BASE=HEAD~1")
    listed = git(root, "diff", "-z", "--name-only", "--no-renames", ancestor)
    listed += git(root, "ls-files", "-z", "--others", "--exclude-standard")
    return sorted(listed.decode().split("\0")[:-1])


def module_of(path):
    return path.removeprefix("src/").removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def named_modules(path, text):
    """Return the modules that a file imports, or names in a string to patch or run them."""
    names = set(re.findall(r"(?<=[\"'])(?:bookkeeper|tests|bench)(?:\.\w+)+", text))
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            package = path.split("/")[: -node.level] if node.level else []
            module = ".".join([*package, *filter(None, [node.module])])
            names.update(f"{module}.{alias.name}" for alias in node.names)
    return names


def uses(names, module):
    return any(name == module or name.startswith(f"{module}.") for name in names)


def subjects_of(path):
    """Return the subjects in a path, such as `simulation` and `broker` in `tests/simulation/test_broker.py`."""
    parts = PurePosixPath(path.removeprefix(PACKAGE).removeprefix("tests/")).with_suffix("").parts
    return {part.removeprefix("test_") for part in parts} - {"__init__", "__main__"}


def concerned_tests(root, changed):
    """Return the test files that use a changed module, name another changed file, or share a subject with either."""
    sources = [path for directory in ("tests", "bench") for path in (root / directory).rglob("*.py")]
    texts = {path.relative_to(root).as_posix(): path.read_text() for path in sources}
    names = {path: named_modules(path, text) for path, text in texts.items()}
    tests = {path for path in texts if PurePosixPath(path).name.startswith("test_")}
    found, pending = set(), set(changed)
    for path in changed:
        if path.startswith((PACKAGE, "deploy/")):
            found |= {each for each in tests if subjects_of(each) & subjects_of(path)}
        if not path.endswith(".py"):
            name = re.compile(rf"(?<![\w-]){re.escape(PurePosixPath(path).name)}")
            pending |= {each for each, text in texts.items() if name.search(text)}
    followed = set()
    while pending:
        followed.add(path := pending.pop())
        if path.endswith("/conftest.py"):
            found |= {each for each in tests if each.startswith(path.removesuffix("conftest.py"))}
        elif path.endswith(".py"):
            module = module_of(path.replace("/__main__.py", ".py"))
            pending |= {each for each in names if uses(names[each], module)} - followed
    return sorted(found | (followed & tests))
