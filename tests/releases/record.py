"""Records a release for the compatibility tests: `python -m tests.releases.record COMMIT [PART...]`.

Runs this package's programs against the source of that commit and stores the results in `tests/data/releases`. The
parts are `surface`, `cluster`, and with a cluster for each storage engine, `engines`, `operated`, `extended` and
`disks`; the default is all. Needs git, Java and the `test` extra. Never edit the results.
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


def portable(member):
    """Leave out owners, and RocksDB's diagnostic logs."""
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return None if Path(member.name).name.startswith("LOG") else member


def extract(commit, directory):
    """Unpack the source of a commit, and return its entry for `PYTHONPATH`."""
    source = subprocess.check_output(["git", "archive", commit, "src"], cwd=HERE.parents[1])
    subprocess.run(["tar", "x", "-C", directory], input=source, check=True)
    return f"{directory}/src"


def record(commit, parts):
    target = DATA / commit
    target.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        source = extract(commit, scratch)

        def run(work, *arguments):
            work.mkdir(exist_ok=True)
            environment = {**os.environ, "PYTHONPATH": f"{source}:{HERE.parents[1]}"}
            return subprocess.check_output([sys.executable, *arguments], cwd=work, env=environment, text=True)

        def store_cluster(name, module, *arguments, folder=""):
            run(Path(scratch, name), "-m", f"{__package__}.{module}", *arguments)
            with tarfile.open(target / f"{name}.tar.xz", "w:xz") as archive:
                archive.add(Path(scratch, name, folder), ".", filter=portable)

        assert run(Path(scratch), "-c", "import bookkeeper; print(bookkeeper.__file__)").startswith(scratch)
        if "surface" in parts:
            (target / "surface.txt").write_text(run(Path(scratch), HERE / "surface.py"))
        if "cluster" in parts:
            store_cluster("cluster", "cluster")
        for engine in ENGINES if "engines" in parts else ():
            store_cluster(f"cluster-{engine}", "cluster", engine)
        for part in ("operated", "extended"):
            for engine in ENGINES if part in parts else ():
                store_cluster(f"{part}-{engine}", part, engine)
        for engine in ENGINES if "disks" in parts else ():
            store_cluster(f"disks-{engine}", "disks", engine, folder="states")


if __name__ == "__main__":
    record(sys.argv[1], sys.argv[2:] or ["surface", "cluster", "engines", "operated", "extended", "disks"])
