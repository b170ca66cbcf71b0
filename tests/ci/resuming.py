"""The results of the release set on one state of the sources, so that an interrupted run can be resumed."""

import hashlib
import json
import subprocess

from .jobs import COMPLETED


def git(root, *words):
    return subprocess.check_output(["git", *words], cwd=root)


def fingerprint(root):
    """Return the commit's id, followed by a hash of the uncommitted changes if there are any."""
    commit = git(root, "rev-parse", "HEAD").decode().strip()
    changes = git(root, "diff", "--binary", "HEAD")
    for name in git(root, "ls-files", "-z", "--others", "--exclude-standard").split(b"\0")[:-1]:
        path = root / name.decode()
        changes += name + (path.read_bytes() if path.is_file() else b"")
    return f"{commit}-{hashlib.sha256(changes).hexdigest()[:12]}" if changes else commit


class Results:
    """An append-only file with a line for each job that has ended. The attributes describe the earlier runs."""

    def __init__(self, path):
        self.path = path
        self.stages = {}
        """The states of the tests of each make target that passed."""
        self.completed = {}
        """The states of the tests that passed or were skipped in the other stages."""
        self.failed_earlier = set()
        """These run again, and the summary names them, because a test that passes only sometimes shows a bug."""
        for line in path.read_text().splitlines() if path.exists() else ():
            try:
                self._load(**json.loads(line))
            except ValueError:  # a killed run wrote only part of the line
                continue

    def _load(self, stage, state, tests):
        failed = {test_id for test_id, each in tests.items() if each == "failed"}
        self.failed_earlier |= failed
        if stage and state == "passed":
            self.stages[stage] = tests
        # A process that fails outside of its tests leaves no test to blame, so all of them run again.
        if not stage and (state != "failed" or failed):
            self.completed |= {test_id: each for test_id, each in tests.items() if each in COMPLETED}

    def add_stage(self, stage, job):
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a") as file:
            file.write("\n" + json.dumps({"stage": stage, "state": job.state, "tests": job.tests}))

    def add_tests(self, job):
        self.add_stage(None, job)
