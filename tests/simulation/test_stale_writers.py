"""No append to a deleted ledger is acknowledged, and queries see the last records of a dead writer."""

import asyncio

import pytest

from bookkeeper.administration import Admin
from bookkeeper.errors import NotOwnerError
from tests.simulator.workloads.streams.base import namespace_on
from tests.simulator.world.cluster import STORE

from .scenario import BOOKIES, play, refused


def test_the_fence_of_a_deleted_ledger_survives_a_power_loss():
    """S-15."""

    async def scenario(s):
        writer, other = await s.create(await s.connect("w")), await s.connect("r")
        await s.append(writer, 3)
        await s.recover(other, writer.id)
        s.ledger(writer).delete_started = True
        await s.on("r", other.delete_ledger(writer.id))
        await asyncio.sleep(200)
        for name in BOOKIES:
            assert not s.cluster.bookies[name].storage.ledger_exists(writer.id)
            s.cluster.machine(name).power_off()
        await s.start(*BOOKIES)
        await asyncio.sleep(10)
        await refused(s, writer)

    play(scenario, settings={"gcWaitTime": 1000})


@pytest.mark.parametrize("way", ["client", "admin", "stream"])
def test_the_writer_of_a_deleted_segment_is_fenced(way):
    async def delete(namespace):
        ledger_id = (await namespace.info("a")).segments[-1].ledger_id
        if way == "client":
            await namespace.client.delete_ledger(ledger_id, ignore_stream=True)
        elif way == "admin":
            ledgers = Admin(namespace.client).ledgers
            await ledgers.delete(await ledgers.plan_delete([ledger_id], ignore_stream=True))
        else:
            await namespace.delete("a")

    async def scenario(s):
        writer = await s.on("w", open_and_append(await namespace_on(s, "w")))
        if way == "stream":  # the writer keeps appending, and cannot learn that it has lost the lock
            s.cut("w", STORE)
            s.cluster.expire_session("w")
        await s.on("o", delete(await namespace_on(s, "o")))
        with pytest.raises(NotOwnerError):
            await s.on("w", writer.append(b"lost"))

    play(scenario)


async def open_and_append(namespace):
    writer = await namespace.open_writer("a", create=True)
    await writer.append_batch([b"first"])
    await writer.append_batch([b"last"])
    return writer


def test_a_segment_is_deleted_with_a_warning_if_its_writer_cannot_be_fenced(monkeypatch):
    async def scenario(s):
        await s.on("w", open_and_append(await namespace_on(s, "w")))
        namespace, logged = await namespace_on(s, "o"), []
        monkeypatch.setattr("bookkeeper.client.deletion.log.warning", lambda text, *_: logged.append(text))
        for name in BOOKIES:
            s.cut("o", name)
        ledger_id = (await s.on("o", namespace.info("a"))).segments[-1].ledger_id
        await s.on("o", namespace.client.delete_ledger(ledger_id, ignore_stream=True))
        assert s.metadata.current(ledger_id) is None
        assert any("may not be fenced" in each for each in logged)

    play(scenario)


@pytest.mark.parametrize("query", ["last", "count", "lag"])
def test_queries_include_the_last_records_of_a_dead_writer(query):
    async def records(namespace, **options):
        if query == "last":
            return (await namespace.last("a", **options)).sequence_id + 1
        return await (namespace.count("a", **options) if query == "count" else namespace.lag("a", "s", **options))

    async def check(namespace):
        await (await namespace.open_reader("a", subscriber="s", recover_abandoned=False)).close()
        assert await records(namespace, recover_abandoned=False) == 1
        assert await records(namespace) == 2

    async def scenario(s):
        await s.on("w", open_and_append(await namespace_on(s, "w")))
        s.cluster.machine("w").power_off()
        await asyncio.sleep(60)
        await s.on("r", check(await namespace_on(s, "r")))

    play(scenario)
