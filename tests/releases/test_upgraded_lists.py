"""`metadata upgrade` converts the lists of every recorded namespace, and changes none of their rows."""

import asyncio

import pytest

import bookkeeper
from bookkeeper.errors import ConfigurationError
from bookkeeper.topics.upgrade import lists_of

from . import cluster
from .archives import CURRENT, NEWEST, archives, case, engine_of, is_older, upgrade

CASES = [
    case(each, long=is_older(each) or engine_of(each) not in (None, "db"))
    for each in archives("operated", "extended", "node")
]


async def read_lists():
    async with bookkeeper.open_namespace(cluster.NAMESPACE) as namespace:
        return [(await each.load())[1] for each in lists_of(namespace)]


async def accepts_changes():
    async with bookkeeper.open_namespace(cluster.NAMESPACE) as namespace:
        try:
            await namespace.context.formats.require_current()
        except ConfigurationError:
            return False
        return True


@pytest.mark.parametrize("archive", CASES)
def test_the_upgrade_is_needed_and_keeps_every_row(archive, unpacked):
    before = asyncio.run(read_lists())
    assert before[0].value, "the archive has topics"
    is_current = archive.parent == CURRENT or (archive.parent == NEWEST and archive.name.startswith("node"))
    assert asyncio.run(accepts_changes()) == is_current  # the other recordings create their cluster as Java does
    upgrade()
    after = asyncio.run(read_lists())
    assert [each.value for each in after] == [each.value for each in before]
    assert all(each.split for each in after)
    assert asyncio.run(accepts_changes())
