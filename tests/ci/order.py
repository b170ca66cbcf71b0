"""Orders the long tests: changed files, then the tests that are due, then those of changed packages and the rest."""

import hashlib
import re
import subprocess
from collections import defaultdict
from pathlib import Path

PRIORITIES = {"changed": 0, "overdue": 0, "shard": 0, "package": 1, "other": 2}
"""The reasons to run a test, in order. Equal priorities take turns, so a long changed file cannot starve the shard."""

LONGEST = {f"tests/long/test_{name}.py" for name in ("benchmarks", "churn", "installs", "spark_versions")}
"""Each of these can occupy a worker for the whole stage, so a changed package does not move them forward."""


def git(root, *words):
    """Return the output, which is empty if the command fails."""
    done = subprocess.run(["git", *words], cwd=root, capture_output=True, text=True)
    return done.stdout.strip() if done.returncode == 0 else ""


def find_base(root, given=None, passed=""):
    """Return `given`, else the nearest earlier commit among `passed`, `origin/main` and the releases, else HEAD."""
    if given:
        if not (base := git(root, "merge-base", "HEAD", given)):
            raise ValueError(f"CI_BASE={given} shares no history with this clone: fetch it, or unset the variable")
        return base
    names = [passed, "origin/main", *(release.name for release in root.glob("tests/data/releases/*"))]
    bases = {git(root, "merge-base", "HEAD", name) for name in names} - {"", git(root, "rev-parse", "HEAD")}
    return min(bases, key=lambda base: int(git(root, "rev-list", "--count", f"{base}..HEAD")), default="HEAD")


def changed_paths(root, base):
    return set(git(root, "diff", "--name-only", "--no-renames", base, "--").splitlines())


def packages_of(paths):
    return {found[1] for path in paths if (found := re.match(r"src/bookkeeper/(\w+)", path))}


def is_affected(path, source, packages):
    """Check if the file's path or source names one of `packages`. One whose source names none tests them all."""
    used = set(re.findall(r"\bbookkeeper\.(\w+)", source))
    return bool(packages & (used | set(re.split(r"[/_.]", path))) if used else packages)


def shuffle_key(seed, name):
    return hashlib.sha256(f"{seed} {name}".encode()).digest()


def ordered(root, test_ids, changed, seed, shard=(), overdue=()):
    """Group the tests by reason and file, as sorted (reason, path, ids). Ties are shuffled by `seed`."""
    paths = {test_id: test_id.partition("::")[0] for test_id in test_ids}
    packages, groups = packages_of(changed), defaultdict(list)
    affected = {
        path for path in {*paths.values()} - LONGEST if is_affected(path, Path(root, path).read_text(), packages)
    }
    for test_id, path in paths.items():
        applies = (path in changed, test_id in overdue, test_id in shard, path in affected, True)
        groups[applies.index(True), path].append(test_id)
    keys = sorted(groups, key=lambda key: (key[0], shuffle_key(seed, key[1])))
    return [(list(PRIORITIES)[rank], path, groups[rank, path]) for rank, path in keys]
