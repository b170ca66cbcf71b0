"""Records a release for the compatibility tests: `python -m tests.releases.record COMMIT [surface] [cluster]`.

Runs `surface.py` and `cluster.py` against the source of that commit and stores the results in `tests/data/releases`.
Needs git, Java and the `spark` extra. Never edit the results.
"""

import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
DATA = HERE.parent / "data" / "releases"
RELEASES = sorted(DATA.glob("*"))


def portable(member):
    """Leave out owners, and RocksDB's diagnostic logs."""
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return None if Path(member.name).name.startswith("LOG") else member


def record(commit, parts):
    target = DATA / commit
    target.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        source = subprocess.check_output(["git", "archive", commit, "src"], cwd=HERE.parents[1])
        subprocess.run(["tar", "x", "-C", scratch], input=source, check=True)
        work = Path(scratch, "cluster")
        work.mkdir()

        def run(*arguments):
            environment = {**os.environ, "PYTHONPATH": f"{scratch}/src"}
            return subprocess.check_output([sys.executable, *arguments], cwd=work, env=environment, text=True)

        assert run("-c", "import bookkeeper; print(bookkeeper.__file__)").startswith(scratch)
        if "surface" in parts:
            (target / "surface.txt").write_text(run(HERE / "surface.py"))
        if "cluster" in parts:
            run(HERE / "cluster.py")
            with tarfile.open(target / "cluster.tar.xz", "w:xz") as archive:
                archive.add(work, ".", filter=portable)


if __name__ == "__main__":
    record(sys.argv[1], sys.argv[2:] or ["surface", "cluster"])
