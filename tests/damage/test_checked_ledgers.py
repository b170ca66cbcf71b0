"""The record of checked ledgers hides no gap that a full check finds, whatever happens to a stopped bookie's files."""

import asyncio
import os
from dataclasses import replace
from pathlib import Path

import pytest

from bookkeeper.bookie.file_names import CHECKED_LEDGERS
from bookkeeper.bookie.repair.unnoticed import UnnoticedGaps
from bookkeeper.errors import BookKeeperError

from .cases import DATABASE, HARMLESS, cases_of
from .images import ENGINES, STOPPED, build_images, read_files, scratch_directory


async def check_for_gaps(machine):
    """Start the bookie, run one pass and stop it. Return the compared and the marked ledgers, or None if it refuses."""
    compared, marked = set(), set()

    class Check(UnnoticedGaps):
        async def _has_gap(self, record, share):
            compared.add(record.ledger_id)
            return await super()._has_gap(record, share)

        async def _mark(self, ledger_id):
            marked.add(ledger_id)

    try:
        bookie = await machine.start()
    except (BookKeeperError, OSError):
        return None
    try:
        await Check(machine, bookie.parts)._compare_all()
    except OSError:  # the check has met a damaged block of the index, which it must also do with the record
        marked.add("unreadable")
    finally:
        await bookie.stop()
    return compared, marked


class Recorded:
    """The image of a bookie that has stopped cleanly after a check of all its ledgers."""

    def __init__(self, home, engine):
        image = asyncio.run(build_images(home, engine))[STOPPED]
        machine = image.restore()
        self.all, marked = asyncio.run(check_for_gaps(machine))
        self.open, _ = asyncio.run(check_for_gaps(machine))
        assert not marked
        self.image = replace(image, files=read_files(home), metadata=machine.metadata())
        self._times = {name: (home / name).stat().st_mtime_ns for name in self.image.files}
        self._record = home / "ledgers/current" / CHECKED_LEDGERS

    def run(self, case, *, keeps_record):
        machine = self.image.restore()
        for name, time in self._times.items():  # only the damage may change a file's time
            os.utime(machine.home / name, ns=(time, time))
        case.apply(machine, machine.home / case.file)
        if not keeps_record:
            self._record.unlink(missing_ok=True)
        return asyncio.run(check_for_gaps(machine))

    def compare(self, case):
        """Return the outcome with the record, whose marks must be those without it."""
        remembered, complete = self.run(case, keeps_record=True), self.run(case, keeps_record=False)
        assert (remembered and remembered[1]) == (complete and complete[1]), str(case)
        return remembered


@pytest.fixture
def recorded(request):
    with scratch_directory() as root:
        yield Recorded(Path(root, "home"), request.param)


@pytest.mark.parametrize("recorded", ["Db"], indirect=True)
def test_an_older_index_is_noticed(recorded):
    harmless, *cases = cases_of(recorded.image)
    assert harmless.kind == HARMLESS
    assert recorded.compare(harmless)[0] == recorded.open != recorded.all
    [older] = [each for each in cases if each.kind == DATABASE and str(each).endswith("locations: older copy")]
    assert recorded.compare(older)[1]


@pytest.mark.long
@pytest.mark.parametrize("recorded", ENGINES, indirect=True)
def test_every_case_marks_the_same_ledgers(recorded):
    for case in cases_of(recorded.image):
        recorded.compare(case)
