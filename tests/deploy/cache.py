"""Downloads and builds that the deployment tests share. No other module uses the network.

Entries are named after their inputs, so clones and parallel workers share them. The cache is outside the clone
and the home directory, because a sandbox's unprivileged user must be able to reach it.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from packaging.requirements import Requirement

from tests.releases.record import PREVIOUS
from tests.support.programs import require, unavailable

ROOT = Path(__file__).parents[2]
CACHE = Path(os.environ.get("DEPLOY_CACHE", "/var/cache/bookkeeper-deploy"))

SUITE = "trixie"
PYTHON_VERSION = "3.13"
"""The version in `SUITE`, and in the base images of the Dockerfile."""

UNUSED_SECONDS = 14 * 24 * 3600
DOWNLOAD_ATTEMPTS = 3


def require_root() -> None:
    if sys.platform != "linux" or os.geteuid() != 0:
        unavailable("the deployment tests need root on Linux, to install packages and create namespaces")


def execute(*command: object, **options) -> str:
    """Run a program on this machine, and return its standard output."""
    words = [str(word) for word in command]
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, **options)
    assert done.returncode == 0, f"{' '.join(words)} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    path.unlink(missing_ok=True)


def _download(*command: object, target: Path | None = None, **options) -> None:
    """Run a program that uses a package registry, again if it fails. `target` is removed before each attempt."""
    for attempt in range(1, DOWNLOAD_ATTEMPTS + 1):
        if target:
            _remove(target)
        try:
            execute(*command, **options)
            return
        except AssertionError as error:
            if attempt == DOWNLOAD_ATTEMPTS:
                raise
            print(f"attempt {attempt} failed: {error}", file=sys.stderr)
            time.sleep(10 * attempt)


@contextmanager
def locked(name: str) -> Iterator[None]:
    """Hold a lock among all deployment tests of this machine."""
    require_root()
    (CACHE / "locks").mkdir(parents=True, exist_ok=True)
    CACHE.chmod(0o755)
    with (CACHE / "locks" / name).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def cached(name: str, inputs: object, build: Callable[[Path], object]) -> Path:
    """Return the file or directory that `build` creates at the given path, once for each `repr(inputs)`."""
    key = f"{name}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:12]}"
    path, complete = CACHE / key, CACHE / f"{key}.complete"
    with locked(key):
        if not complete.exists():
            for old in CACHE.glob(f"{name}-*.complete"):
                if time.time() - old.stat().st_mtime > UNUSED_SECONDS:
                    old.unlink()
                    _remove(old.with_suffix(""))
            _remove(path)
            build(path)
            execute("chmod", "-R", "a+rX", path)
        complete.touch()
    return path


def _apt(*arguments: str) -> None:
    environ = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
    _download(require("apt-get"), "-qq", "-o", "DPkg::Lock::Timeout=600", *arguments, env=environ)


def install(*packages: str) -> None:
    """Install Debian packages on this machine, unless it has them."""
    with locked("apt"):
        listed = execute(require("dpkg-query"), "--show", "--showformat", "${Package} ${db:Status-Status}\n")
        if missing := [package for package in packages if f"{package} installed" not in listed.splitlines()]:
            _apt("update")
            _apt("install", "--yes", "--no-install-recommends", *missing)


def conda(*packages: str) -> Path:
    """Return the `bin` directory of an environment with conda-forge's packages."""

    def build(path: Path) -> None:
        create = [require("micromamba"), "create", "--quiet", "--yes", "--always-copy", "--channel", "conda-forge"]
        with locked("conda"):
            _download(*create, "--prefix", path, *packages, target=path)

    return cached("conda", sorted(packages), build) / "bin"


def debian_root(*packages: str) -> Path:
    """Return a tar file of a minimal Debian system with these packages."""

    def build(path: Path) -> None:
        install("mmdebstrap", "debian-archive-keyring")
        options = ["--mode=unshare", "--variant=apt", "--format=tar", "--skip=output/dev", "--dpkgopt=force-unsafe-io"]
        options += [f"--dpkgopt=path-exclude=/usr/share/{unused}/*" for unused in ("doc", "locale", "man")]
        mirror = os.environ.get("DEBIAN_MIRROR", "http://deb.debian.org/debian")
        _download("mmdebstrap", *options, f"--include={','.join(packages)}", SUITE, path, mirror, target=path)

    return cached("root", (SUITE, sorted(packages)), build)


def _requirements(project: dict, extras: list[str]) -> Iterator[str]:
    """Yield the other packages that these extras require. An extra may include more extras of the project."""
    for extra in extras:
        for text in project["optional-dependencies"].get(extra, ()):
            requirement = Requirement(text)
            if requirement.name == project["name"]:
                yield from _requirements(project, sorted(requirement.extras))
            else:
                yield text


def _needs(pyproject: str) -> list[str]:
    tables = tomllib.loads(pyproject)
    extras = _requirements(tables["project"], ["zookeeper", "etcd", "broker", "s3"])
    return [*tables["build-system"]["requires"], *tables["project"]["dependencies"], *extras]


def _in_debian_root(requirements: list[str]) -> list[str]:
    """Evaluate the markers, because pip does so for its own Python even if it downloads for another."""
    python = {"python_version": PYTHON_VERSION, "python_full_version": f"{PYTHON_VERSION}.0"}
    parsed = [Requirement(text) for text in requirements]
    return sorted(
        {f"{each.name}{each.specifier}" for each in parsed if not each.marker or each.marker.evaluate(python)}
    )


def wheels() -> Path:
    """Return a directory with all that the servers of this and the previous release need in a Debian root."""
    previous = execute("git", "show", f"{PREVIOUS}:pyproject.toml", cwd=ROOT)
    needs = _in_debian_root(_needs((ROOT / "pyproject.toml").read_text()) + _needs(previous))
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pins = _in_debian_root([line for line in lines if not line.startswith("#")])

    def build(path: Path) -> None:
        with tempfile.NamedTemporaryFile() as constraints:
            Path(constraints.name).write_text("\n".join(pins))
            options = ["--python-version", PYTHON_VERSION, "--only-binary", ":all:", "--constraint", constraints.name]
            _download(sys.executable, "-m", "pip", "download", *options, "--dest", path, *needs, target=path)

    return cached("wheels", (PYTHON_VERSION, needs, pins), build)


def source_files(*paths: str) -> list[str]:
    """List the files that a clone would have if the working tree were committed."""
    listed = execute("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", *paths, cwd=ROOT)
    return sorted({name for name in listed.split("\0") if (ROOT / name).is_file()})
