"""Records a release for the compatibility tests: `python -m tests.releases.record COMMIT [PART...]`.

Runs this package's programs against the source of that commit and stores the results in `tests/data/releases`. The
parts are `surface`, `cluster`, `node`, `joined`, `tiered`, and with a cluster for each storage engine, `engines`,
`operated`, `extended` and `disks`; the default is all. Needs git, Java, etcd and the `test` extra. Never edit the
results.
"""

import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from .cluster import ENGINES

HERE = Path(__file__).resolve().parent
DATA = HERE.parent / "data" / "releases"
RELEASES = sorted(DATA.glob("*"))
PREVIOUS = "ae37a9b8"
"""The commit of release 0.7.0, the only one whose processes run beside the current code."""
ARCHIVES = {
    "cluster": ["cluster"],
    "node": ["node"],
    "joined": ["joined"],
    "tiered": ["tiered"],
    "engines": [f"cluster-{engine}" for engine in ENGINES],
    **{part: [f"{part}-{engine}" for engine in ENGINES] for part in ("operated", "extended", "disks")},
}
"""The archives of each part. Their names are a program's module, and its argument."""
SUFFIX = ".tar.xz"


def portable(member):
    """Leave out owners, and RocksDB's diagnostic logs."""
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return None if Path(member.name).name.startswith("LOG") else member


def extract(commit, directory):
    """Unpack the source of a commit, and return its entry for `PYTHONPATH`."""
    source = subprocess.check_output(["git", "archive", commit, "src"], cwd=HERE.parents[1])
    subprocess.run(["tar", "x", "-C", directory], input=source, check=True)
    return f"{directory}/src"


def run(source, work, *arguments):
    environment = {**os.environ, "PYTHONPATH": f"{source}:{HERE.parents[1]}"}
    return subprocess.check_output([sys.executable, *arguments], cwd=work, env=environment, text=True)


def write_archive(source, path):
    """Run the program that `path` names against `source`, and store what it leaves behind."""
    module, *arguments = path.name.removesuffix(SUFFIX).split("-")
    with tempfile.TemporaryDirectory() as work:
        run(source, work, "-m", f"tests.releases.{module}", *arguments)
        with tarfile.open(path, "w:xz") as archive:
            archive.add(Path(work, "states" if module == "disks" else ""), ".", filter=portable)


def record(commit, parts):
    if unknown := set(parts) - {"surface", *ARCHIVES}:
        sys.exit(f"unknown part {min(unknown)}: choose among surface, {', '.join(ARCHIVES)}")
    with tempfile.TemporaryDirectory() as scratch:
        source, target = extract(commit, scratch), DATA / commit
        assert run(source, scratch, "-c", "import bookkeeper; print(bookkeeper.__file__)").startswith(scratch)
        target.mkdir(parents=True, exist_ok=True)
        if "surface" in parts:
            (target / "surface.txt").write_text(run(source, scratch, HERE / "surface.py"))
        for name in (name for part in parts for name in ARCHIVES.get(part, ())):
            write_archive(source, target / f"{name}{SUFFIX}")


if __name__ == "__main__":
    record(sys.argv[1], sys.argv[2:] or ["surface", *ARCHIVES])
