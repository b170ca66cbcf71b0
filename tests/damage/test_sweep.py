"""No damage to a single file makes a bookie lose data silently (BI-22)."""

import asyncio
import re
from functools import cache
from pathlib import Path

import pytest

from bookkeeper.bookie.journal.replay import Damage
from bookkeeper.runtime.rocks_wal import SyncedLogs

from .cases import ALL_KINDS, JOURNAL_TAIL, OLDER_DATABASE, cases_of
from .check import REFILLED, REFUSED, REPAIRED, SERVED, Loss, check
from .images import ENGINES, build_images, scratch_directory

MANIFEST_BIT = "Db stopped manifest .*/ledgers/MANIFEST.*: lengthen record -2"
MISSING_WAL = "Db killed wal .*/locations/.*: delete"
MISSING_JOURNAL = "Db killed-early journal .*: delete"

SAMPLE = {
    MANIFEST_BIT: REFILLED,
    MISSING_WAL: SERVED,
    MISSING_JOURNAL: REFILLED,
    "Db stopped harmless .*: copied over pass 4": SERVED,
    "Db stopped database .*/locations: empty": SERVED,
    "Db stopped database .*/locations: older copy": OLDER_DATABASE,
    "Db stopped table .*/locations/.*: flip bit 0 at 0": REPAIRED,
    "Db killed table .*/locations/.*: flip bit 0 at 0": REFUSED,
    "Db stopped entry-log .*: zero the sector at 0": SERVED,
    "Db punched entry-log .*: extend the filler over a live record": SERVED,
    "Sorted punched deleted-fences .*: delete": SERVED,
    "Db killed cookie .*: truncate to 0": REFUSED,
    "Sorted killed wal .*: delete": REFILLED,
    "Db stopped entry-log .*: delete": REPAIRED,
    "Sorted killed entry-log .*/0.log: delete": REPAIRED,
    "Sorted killed index-file .*/0.idx: bad sector at 0": SERVED,
    "Sorted killed index-file .*/0.idx: bad sector at 4096": SERVED,
    "Sorted stopped index-file .*/0.idx: bad sector at 4096": REPAIRED,
    "Db killed wal .*/ledgers/.*: bad sector at 0": REFILLED,
    "Db killed-early journal .*: bad sector at 4096": REFUSED,
    "Db killed-writing journal .*: bad sector at [0-9]{5}": REFILLED,
    "Db killed-writing journal .*: bad sector at .*": SERVED,
    "Sorted killed journal .*: zero the last 4 kB": REFILLED,
    "Sorted killed journal .*: flip bit 0 at 0": REFUSED,
    "Sorted killed-writing journal .*: truncate the last batch": REFILLED,
    "Sorted killed-writing journal .*: zero the last 4 kB": JOURNAL_TAIL,
}
"""The outcome of the last case that matches each pattern."""


@pytest.fixture(scope="module")
def find():
    @cache
    def images_of(engine):
        return asyncio.run(build_images(Path(root, engine), engine)).values()

    def matching(pattern):
        cases = (case for image in images_of(pattern.split()[0]) for case in cases_of(image))
        found = [case for case in cases if re.fullmatch(pattern, str(case))]
        assert found, pattern
        return found

    with scratch_directory() as root:
        yield matching


@pytest.mark.parametrize(("pattern", "outcome"), SAMPLE.items())
def test_sample(find, pattern, outcome):
    assert asyncio.run(check(find(pattern)[-1])) == outcome


@pytest.mark.parametrize(
    ("pattern", "owner", "guard"),
    [(MANIFEST_BIT, SyncedLogs, "verify"), (MISSING_WAL, SyncedLogs, "verify"), (MISSING_JOURNAL, Damage, "end_lost")],
)
def test_the_sweep_finds_the_loss_without_its_guard(find, pattern, owner, guard, monkeypatch):
    case = find(pattern)[-1]
    monkeypatch.setattr(owner, guard, lambda *_, **__: False)
    with pytest.raises(Loss):
        asyncio.run(check(case))


@pytest.mark.long
@pytest.mark.parametrize(
    ("engine", "kind"), [(e, kind) for e in ENGINES for kind in ALL_KINDS if (e, kind) != ("Db", "index-file")]
)
def test_every_case(find, engine, kind):
    for case in find(rf"{engine} \S+ {kind} .*"):
        try:
            asyncio.run(check(case))
        except Exception as error:
            error.add_note(str(case))
            raise
