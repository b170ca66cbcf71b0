"""Orders the files of long tests: changed files, then those of changed packages, then the rest."""

import hashlib
import re
import subprocess
from pathlib import Path

LONGEST = {f"tests/long/test_{name}.py" for name in ("benchmarks", "churn", "installs", "spark_versions")}
"""Each of these can occupy a worker for the whole stage, so a changed package does not move them forward."""


def git(root, *words):
    """Return the output, which is empty if the command fails."""
    done = subprocess.run(["git", *words], cwd=root, capture_output=True, text=True)
    return done.stdout.strip() if done.returncode == 0 else ""


def find_base(root, given=None):
    """Return `given`, else the nearest earlier commit among `origin/main` and the recorded releases, else HEAD."""
    if given:
        if not (base := git(root, "merge-base", "HEAD", given)):
            raise ValueError(f"CI_BASE={given} shares no history with this clone: fetch it, or unset the variable")
        return base
    names = ["origin/main", *(release.name for release in root.glob("tests/data/releases/*"))]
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


def priority(root, path, changed):
    """Return 0 for a changed file or one that tests a changed package, else 1."""
    affected = path not in LONGEST and is_affected(path, Path(root, path).read_text(), packages_of(changed))
    return 0 if affected or path in changed else 1


def shuffle_key(seed, name):
    return hashlib.sha256(f"{seed} {name}".encode()).digest()


def ordered(root, files, changed, seed):
    """Sort `files` by priority, with the changed ones first. Ties are shuffled by `seed`."""
    return sorted(files, key=lambda path: (path not in changed, priority(root, path, changed), shuffle_key(seed, path)))
