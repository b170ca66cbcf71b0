"""The next owner of a bookie id does not look rolled back, and real snapshots still do."""

import shutil

import pytest

from bookkeeper.autorecovery.manual import remove_cookie
from bookkeeper.autorecovery.renames import Renaming
from bookkeeper.bookie.host.directories import Directories
from bookkeeper.bookie.host.generations import Generations
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.runtime.waiting.rate_limit import RateLimit
from bookkeeper.types import BookieId
from tests.support.bookie import METADATA_URI, init_cluster

FREED, OTHER = BookieId("freed:3181"), BookieId("other:3181")


@pytest.fixture
async def driver():
    await init_cluster(RealRuntime())
    opened = open_driver(METADATA_URI, RealRuntime())
    await opened.open()
    yield opened
    await opened.close()


async def run(driver, bookie, root, generations=1):
    """Run a bookie on a directory, and return whether it found that rolled back."""
    (root / "current").mkdir(parents=True, exist_ok=True)
    directories = Directories(*[(str(root),)] * 3)
    counter = Generations(RealRuntime(), driver, bookie, directories, "DbLedgerStorage")
    try:
        rolled_back = await counter.rolled_back()
        for _ in range(generations):
            await counter.advance()
    finally:
        await counter.close()
    return bool(rolled_back)


async def rename(driver, dry_run=False):
    renaming = Renaming(driver, OTHER, FREED, pace=RateLimit(RealRuntime(), 0), at_once=1, dry_run=dry_run)
    await renaming.run(None, lambda _: None)


@pytest.mark.parametrize("step", [lambda driver: remove_cookie(driver, FREED), rename], ids=["decommission", "rename"])
async def test_a_bookie_takes_over_a_freed_id(driver, tmp_path, step):
    await run(driver, FREED, tmp_path / "former", 9)
    await run(driver, OTHER, tmp_path / "next", 2)
    await step(driver)
    assert not await run(driver, FREED, tmp_path / "next")
    assert await run(driver, FREED, tmp_path / "former"), "the former owner's disks lack what was written since"


async def test_a_snapshot_from_before_the_rename_is_still_detected(driver, tmp_path):
    await run(driver, FREED, tmp_path / "former", 9)
    await run(driver, OTHER, tmp_path / "next")
    shutil.copytree(tmp_path / "next", tmp_path / "snapshot")
    await run(driver, OTHER, tmp_path / "next")
    await rename(driver)
    assert await run(driver, FREED, tmp_path / "snapshot")


@pytest.mark.parametrize("reason", ["a ledger depends on it", "dry run"])
async def test_an_id_that_is_not_freed_keeps_its_generation(driver, tmp_path, reason):
    await run(driver, FREED, tmp_path / "former", 9)
    await run(driver, OTHER, tmp_path / "next", 2)
    if reason != "dry run":
        await driver.ledgers.create(1, LedgerMetadata(1, 1, 1, 1, {0: (FREED,)}).close(3, 40))
    await rename(driver, dry_run=reason == "dry run")
    assert await run(driver, FREED, tmp_path / "next")
