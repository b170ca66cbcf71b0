"""Argument names of the first release still work, with a warning."""

import pytest

from bookkeeper.errors import IncorrectParameterError


@pytest.mark.parametrize("method", ["open_ledger", "open_ledger_as_admin"])
@pytest.mark.parametrize("recovery", [False, True])
async def test_recovery_is_an_alias_of_recover(cluster, method, recovery):
    client = await cluster.connect()
    async with client.create_ledger() as writer:
        await writer.append(b"x")
        with pytest.warns(DeprecationWarning, match="use recover=") as warned:
            opening = getattr(client, method)(writer.id, recovery=recovery)
        assert warned[0].filename == __file__
        async with opening as reader:
            assert reader.closed is recovery
        with pytest.raises(IncorrectParameterError, match="contradicts"):
            getattr(client, method)(writer.id, recover=True, recovery=False)


async def test_timeout_is_an_alias_of_poll_timeout(cluster):
    client = await cluster.connect()
    async with client.create_ledger() as writer:
        await writer.append(b"x")
        with pytest.warns(DeprecationWarning, match="use poll_timeout="):
            assert (await writer.read_last_add_confirmed_and_entry(0, timeout=1)).entry.data == b"x"
        for arguments in ({}, {"timeout": 1, "poll_timeout": 1}):
            with pytest.raises(TypeError, match="poll_timeout"):
                await writer.read_last_add_confirmed_and_entry(0, **arguments)
