"""Fetches Java libraries and a second Spark on first use, and keeps them in the user's cache."""

import fcntl
import os
import shutil
import subprocess
import sys
import zlib
from pathlib import Path

from tests.support.programs import require

JVM = ("-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1")


def _cached(name, wanted, fetch):
    cache = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"), "bookkeeper-interop")
    folder = cache / f"{name}-{zlib.crc32(repr(wanted).encode()):08x}"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / ".complete").exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            fetch(folder)
            (folder / ".complete").touch()
    return folder


def jars(name, *artifacts, without=()):
    """Return a folder with these artifacts, each `group:name:version[:classifier]`, and their dependencies."""

    def described(artifact):
        parts = zip(("groupId", "artifactId", "version", "classifier"), artifact.split(":"), strict=False)
        return "".join(f"<{tag}>{text}</{tag}>" for tag, text in parts)

    def fetch(folder):
        left_out = "".join(f"<exclusion>{described(each)}</exclusion>" for each in without)
        left_out = f"<exclusions>{left_out}</exclusions>"
        needs = "".join(f"<dependency>{described(each)}{left_out}</dependency>" for each in artifacts)
        head = f"<modelVersion>4.0.0</modelVersion>{described(f'bookkeeper.tests:{name}:1')}"
        (folder / "pom.xml").write_text(f"<project>{head}<dependencies>{needs}</dependencies></project>")
        words = ["-q", "-B", "-U", "dependency:copy-dependencies", "-DoutputDirectory=."]
        subprocess.run([require("mvn"), *words], cwd=folder, check=True)

    return _cached(name, artifacts, fetch)


def python_package(name, version):
    """Return a folder for `PYTHONPATH` with this release of a package."""
    command = [sys.executable, "-m", "pip", "install", "--quiet", f"{name}=={version}", "--target"]
    return _cached(name, version, lambda folder: subprocess.run([*command, folder], check=True))


def node_program(package, version, program):
    """Return the path of a program in this release of an npm package."""
    command = [require("npm"), "install", "--silent", "--no-audit", "--no-fund", f"{package}@{version}", "--prefix"]
    folder = _cached(package, version, lambda folder: subprocess.run([*command, folder], check=True))
    return folder / "node_modules" / ".bin" / program
