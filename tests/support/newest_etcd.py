"""Builds the etcd release that `deploy/Dockerfile` pins, from its Go module. Run this module to print its directory."""

import fcntl
import os
import re
import subprocess
from pathlib import Path

from tests.support.programs import require

IMAGE = re.search(r"(?m)^ARG ETCD_IMAGE=(.+)", (Path(__file__).parents[2] / "deploy/Dockerfile").read_text())[1]
VERSION = IMAGE.rpartition(":v")[2]
HOME = Path(os.getenv("XDG_CACHE_HOME") or Path.home() / ".cache", "bookkeeper-etcd", VERSION)

# `go install` refuses etcd's own main package, because its module has replace directives.
MAIN = """package main

import "os"
import "go.etcd.io/etcd/server/v3/etcdmain"

func main() { etcdmain.Main(os.Args) }
"""


def newest_etcd():
    """Return a directory that holds only the program. The first call on a machine takes a few minutes."""
    program = HOME / "bin/etcd"
    program.parent.mkdir(parents=True, exist_ok=True)
    with (HOME / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not program.exists():
            (HOME / "main.go").write_text(MAIN)
            (HOME / "go.mod").write_text(f"module etcd\ngo 1.26.0\nrequire go.etcd.io/etcd/server/v3 v{VERSION}\n")
            build = [require("go"), "build", "-mod=mod", "-buildvcs=false", "-ldflags=-s -w", "-o", "built", "."]
            subprocess.run(build, cwd=HOME, env=os.environ | {"CGO_ENABLED": "0"}, check=True)
            (HOME / "built").rename(program)
    return program.parent


if __name__ == "__main__":
    print(newest_etcd())
