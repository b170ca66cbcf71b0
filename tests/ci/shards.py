"""Divides the long tests into fixed shards, of which each run takes the next.

A file outside the clone remembers the next shard, and the tests that were due but have not passed. Without that file,
the date selects the shard.
"""

import json
import os
from collections import Counter
from dataclasses import asdict, dataclass, field
from datetime import date
from pathlib import Path

from .order import shuffle_key
from .plugin import NOT_REACHED

SHARDS = 8
MANY_TESTS = 8
"""A file with more long tests than this is divided. Smaller ones stay whole, so that their fixtures are set up once."""

STATE = Path(os.getenv("XDG_CACHE_HOME") or Path.home() / ".cache", "bookkeeper-ci", "rotation.json")


def shards_of(test_ids):
    """Map each test id to its shard. Files in `tests/long` are always divided, because each test takes minutes."""
    paths = {test_id: test_id.partition("::")[0] for test_id in test_ids}
    sizes = Counter(paths.values())
    divided = {path for path, size in sizes.items() if size > MANY_TESTS or path.startswith("tests/long/")}
    keys = {test_id: test_id if path in divided else path for test_id, path in paths.items()}
    return {test_id: shuffle_key("shard", key)[0] % SHARDS for test_id, key in keys.items()}


@dataclass
class Rotation:
    """The state that one run leaves for the next."""

    shard: int = field(default_factory=lambda: date.today().toordinal() % SHARDS)
    overdue: list = field(default_factory=list)
    """The tests that failed, and those of earlier shards that no run has reached."""
    passed_commit: str = ""

    @classmethod
    def load(cls, path):
        try:
            return cls(**json.loads(path.read_text()))
        except (FileNotFoundError, ValueError, TypeError):
            return cls()

    def save(self, path):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(asdict(self)))

    def current(self, test_ids):
        """Return those of all long tests that are in this run's shard."""
        return {test_id for test_id, shard in shards_of(test_ids).items() if shard == self.shard % SHARDS}

    def advance(self, states):
        """Move to the next shard, given the state of every long test after this run."""
        due = self.current(states) | set(self.overdue)
        self.overdue = [
            test_id
            for test_id, state in states.items()
            if state == "failed" or (state == NOT_REACHED and test_id in due)
        ]
        self.shard = (self.shard + 1) % SHARDS
