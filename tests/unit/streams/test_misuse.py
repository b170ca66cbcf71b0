"""Recreated streams, foreign records, starts beyond the end and ambiguous appends."""

import asyncio
import pickle
import sys

import pytest
import typer

from bookkeeper import EARLIEST, KeyedRecord, TruncatedError, TxId, WritePolicy
from bookkeeper.cli.options import grouped
from bookkeeper.cli.stream import check, manage
from bookkeeper.cli.stream.common import NamespaceOptions
from bookkeeper.errors import BackpressureError, IncorrectParameterError, StreamNotFoundError
from tests.unit.streams.test_consuming import fill, read


@pytest.mark.parametrize("tail", [False, True])
async def test_a_reader_refuses_a_recreated_stream(ns, tail):
    await fill(ns, 2)
    async with ns.open_reader("a", tail=tail) as reader:
        await reader.read()
        await ns.delete("a")
        await fill(ns)
        for _ in range(2):
            with pytest.raises(StreamNotFoundError, match="created again"):
                await reader.read()


@pytest.mark.parametrize("start", [None, EARLIEST])
@pytest.mark.parametrize("empty", [False, True])
async def test_truncation_before_the_first_read_is_reported(ns, start, empty):
    await fill(ns, 0 if empty else 2)
    async with ns.open_reader("a", start, subscriber="s") as reader:
        saved = str(reader.position)
    await fill(ns, 2 if empty else 0)
    await ns.truncate("a", "1/0/1", force=True)
    for options in ({"start": saved}, {"subscriber": "s"}):
        with pytest.raises(TruncatedError, match=r"cannot read from 1/0/0: .* continues at 1/0/1"):
            await read(ns, **options)
    assert await read(ns, subscriber="new") == await read(ns, subscriber="s", skip_truncated=True) == [1]


@pytest.mark.parametrize("keyed", [False, True])
async def test_ack_refuses_an_equal_record_of_another_stream(ns, keyed):
    for name in "ab":
        async with ns.open_writer(name, create=True, keyed=keyed) as writer:
            await writer.append_batch([b"0", b"1"], txid=1)
    async with ns.open_reader("a", subscriber="s", tail=False) as a, ns.open_reader("b", subscriber="s") as b:
        (own,), (foreign,) = await a.read(1), await b.read(1)
        assert own == foreign == pickle.loads(pickle.dumps(own))
        for record in (foreign, await ns.first("b")):
            with pytest.raises(IncorrectParameterError, match="did not return"):
                await a.ack(record)
        assert await ns.lag("a", "s") == 2
        async for batch in a.batches():
            await a.ack(next(batch.records()))
        assert await ns.lag("a", "s") == 0


async def test_only_ack_without_an_argument_rewinds(ns):
    await ns.subscriptions("a").commit("s", (await fill(ns, 4))[-1].next())
    async with ns.open_reader("a", EARLIEST, subscriber="s") as reader:
        await reader.read(1)
        for position, lag in [(reader.position, 0), (None, 3)]:
            await reader.ack(position)
            assert await ns.lag("a", "s") == lag


async def test_a_future_transaction_id_survives_resuming(ns):
    await ns.create("a")
    assert await read(ns, subscriber="s", default_start=TxId(3)) == []
    async with ns.open_reader("a", subscriber="s") as reader:
        await reader.ack()
    positions = await fill(ns, 6)
    assert await read(ns, subscriber="s") == await read(ns, subscriber="s", default_start=TxId(5)) == [3, 4, 5]
    await ns.subscriptions("a").commit("s", positions[0])
    assert await read(ns, subscriber="s") == [*range(6)]
    await read(ns, subscriber="t", default_start=TxId(9))
    await ns.delete("a")


async def test_a_start_beyond_the_end_warns(ns, caplog):
    await fill(ns, 2)
    for start, warns in [("2/0/0", False), ("9/0/0", True)]:
        assert (await read(ns, start), "beyond the end" in caplog.text) == ([], warns)


@pytest.mark.parametrize("keyed", [False, True])
async def test_an_explicit_none_preserves_the_value(ns, keyed):
    values = [b"KV\x01x", KeyedRecord(b"v", b"k").encode()]
    async with ns.open_writer("a", create=True, keyed=keyed) as writer:
        for argument in ("key", "headers", "timestamp"):
            for value in values:
                writer.append_nowait(value, **{argument: None})
    assert [record.value async for record in await ns.open_reader("a", tail=False)] == values * 3


async def test_errors_name_the_remedy(ns):
    async with ns.open_writer("a", create=True, keyed=True) as writer:
        with pytest.raises(TypeError, match="append_batch takes"):
            await writer.append_batch(b"abc")
        for append in (writer.append_batch, writer.append_many):
            with pytest.raises(TypeError, match=r"\.encode\(\)"):
                await append([KeyedRecord(b"v")])
        await writer.append(b"KV\x01x")
    assert (await ns.last("a")).value == b"KV\x01x"


async def test_append_nowait_has_a_known_outcome_after_a_timeout(ns):
    async with ns.open_writer("a", create=True, policy=WritePolicy(pending_bytes=2000, buffer_bytes=500)) as writer:
        future = writer.append_nowait(b"0" * 2000)
        with pytest.raises(BackpressureError):
            writer.append_nowait(b"1")
        for waiting in (writer.append(b"2"), asyncio.shield(future)):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await waiting
        assert await future == (1, 0, 0)
    assert await read(ns) == [0]


@pytest.fixture
async def run(ns, monkeypatch):
    """Run a command on the test's namespace and return its exit code, or None."""
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(NamespaceOptions, "target", lambda _: ns.path)
    monkeypatch.setattr(
        NamespaceOptions,
        "run",
        lambda _, work, **_options: asyncio.run_coroutine_threadsafe(work(ns, None), loop).result(),
    )

    async def run(command, *words):
        app = typer.Typer()
        app.command()(grouped(command))
        return await asyncio.to_thread(typer.main.get_command(app).main, words, standalone_mode=False)

    return run


async def test_truncating_beyond_the_end_needs_confirmation_or_force(ns, run, monkeypatch, capsys):
    await fill(ns, 2)
    monkeypatch.setattr("bookkeeper.cli.output._ask", lambda *_, **__: False)
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    assert await run(manage.truncate, "a", "99/0/0") == 1
    assert await ns.count("a") == 2
    monkeypatch.setattr(sys.stdin, "isatty", lambda: False)
    assert await run(manage.truncate, "a", "99/0/0") == 1
    assert (await ns.count("a"), capsys.readouterr().err.count("beyond the end")) == (2, 2)
    await run(manage.truncate, "a", "99/0/0", "--force")
    assert await ns.count("a") == 0


async def test_verify_prints_ids_as_text(ns, run, monkeypatch):
    await fill(ns, 2)
    rows = []
    monkeypatch.setattr(check, "print_table", lambda _, __, found: rows.extend(found))
    await run(check.verify)
    assert rows[0][1:3] == ("1", str((await ns.info("a")).segments[0].ledger_id))
