"""`metadata upgrade` converts the lists of every recorded namespace, and changes none of their rows."""

import asyncio

import pytest

import bookkeeper
from bookkeeper.errors import ConfigurationError
from bookkeeper.topics.upgrade import lists_of

from . import cluster
from .archives import CURRENT, archives, case, engine_of, is_older, upgrade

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
    is_since_0_8_0 = archive.parent == CURRENT or archive.parent.name == "29f6cb87"
    is_node_of_0_7_0 = archive.parent.name == "f891ebe1" and archive.name.startswith("node")
    # The other recordings create their cluster as Java does, which left them with the old formats.
    assert asyncio.run(accepts_changes()) == (is_since_0_8_0 or is_node_of_0_7_0)
    upgrade()
    after = asyncio.run(read_lists())
    assert [each.value for each in after] == [each.value for each in before]
    assert all(each.split for each in after)
    assert asyncio.run(accepts_changes())
