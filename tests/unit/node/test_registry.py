"""What a node reports when it cannot find its cluster."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import ServiceUnavailable
from bookkeeper.node.etcd.registry import Registry


async def test_a_cluster_of_a_newer_release_is_not_mistaken_for_a_lost_one():
    record = SimpleNamespace(key=b"/nodes/cluster", value=b'{"v": 99}')
    responses = AsyncMock(side_effect=[ServiceUnavailable("down"), SimpleNamespace(kvs=[record])])
    registry = Registry(None, SimpleNamespace(hosts=["a", "b"]), ServerConfiguration())
    registry.at = lambda _: SimpleNamespace(call=responses)
    with pytest.raises(ServiceUnavailable, match=r"version 99.*upgrade if a newer release wrote it$"):
        await registry.search([])
