"""The figures that the console keeps of all streams, and what keeping them costs."""

import pytest

from bookkeeper import Position, Replication, open_namespace
from bookkeeper.console import census, pacing
from bookkeeper.console.meter import StreamMeter
from bookkeeper.streams.catalog.paths import completed_name
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.usage import stream_usage
from tests.support.monitored import fetch, view
from tests.support.waiting import until


@pytest.fixture
async def namespace(monitored):
    await monitored.bookie("b1")
    client = await monitored.client()
    return await open_namespace("/streams", client=client, create=True, replication=Replication(1, 1, 1))


@pytest.fixture
def measured(monkeypatch):
    """The names of the streams that were measured in full. None is measured only because its turn has come."""
    names, measure = [], StreamMeter.measure

    async def counting(meter, partition):
        names.append(meter.name)
        await measure(meter, partition)

    monkeypatch.setattr(StreamMeter, "measure", counting)
    monkeypatch.setattr(census, "TURNS_PER_INTERVAL", 0)
    return names


async def test_figures_follow_appends_without_a_measurement_and_other_changes_with_one(monitored, namespace, measured):
    async with namespace.open_writer("a", create=True) as writer:
        await writer.append_batch([b"x" * 100] * 3)
        await writer.flush()
        url = f"{await monitored.console(interval=0.05)}api/streams"

        async def agrees(records):
            async def check():
                size = (await stream_usage(namespace, "a")).total
                return [(row["records"], row["size"]) for row in (await view(url))["streams"]["rows"]] == [
                    (records, size)
                ]

            await until(check, f"{records} records", pause=0.05)

        await agrees(3)
        measured.clear()
        await writer.append_batch([b"x" * 1000] * 4)
        await writer.flush()
        await agrees(7)
        assert measured == []
        await writer.roll()
        await writer.append(b"next segment")
        await writer.flush()
        await agrees(8)
    await namespace.truncate("a", Position(2, 0, 0))
    await agrees(1)
    await namespace.delete("a")
    await view(url, lambda data: not data["streams"]["rows"])
    async with namespace.open_writer("a", create=True) as writer:
        await writer.append_batch([b"again"] * 2)
    await agrees(2)


async def test_the_rate_is_the_growth_per_second_and_unknown_after_a_break(namespace, monkeypatch):
    meter, runtime = StreamMeter(namespace, "a"), namespace.context.runtime

    async def rate(seconds, *, is_continuous=True):
        with monkeypatch.context() as patch:
            patch.setattr(runtime, "now", lambda: seconds)
            await (meter.measure(None) if meter.measured_at is None else meter.check())
        meter.update_rate(is_continuous=is_continuous)
        return meter.rate

    async with namespace.open_writer("a", create=True) as writer:

        async def append(count):
            await writer.append_batch([b"x"] * count)
            await writer.flush()

        await append(5)
        assert await rate(100) is None
        await append(30)
        assert (await rate(110), await rate(120)) == (3, 0)
        await append(30)
        assert (await rate(4000, is_continuous=False), await rate(4010)) == (None, 0)
        await meter.close()


async def test_changed_streams_beyond_the_allowance_are_shown_as_outdated(monitored, namespace, measured, monkeypatch):
    monkeypatch.setattr(census, "MAX_ALLOWANCE", 2)
    monkeypatch.setattr(census, "ALLOWANCE_PER_INTERVAL", 0)
    for name in "abcde":
        await namespace.create(name)
    url = f"{await monitored.console(interval=0.05)}api/streams"
    await view(url, lambda data: data["streams"]["total"] == 5)
    for name in "abcde":
        async with namespace.open_writer(name) as writer:
            await writer.append(b"x")
    await view(url, lambda data: sum(row["outdated"] for row in data["streams"]["rows"]) >= 3 and len(measured) == 7)


async def test_a_stream_with_damaged_metadata_fails_only_its_row(monitored, namespace):
    for name in "ab":
        async with namespace.open_writer(name, create=True) as writer:
            await writer.append(b"x")
    await namespace.context.tree.write(namespace.context.logs.paths("a").segment(completed_name(1)), b"damaged")
    rows = (await view(f"{await monitored.console()}api/streams"))["streams"]["rows"]
    assert [(row["name"], row["records"], bool(row["failure"])) for row in rows] == [("a", None, True), ("b", 1, False)]


async def test_a_damaged_topic_list_fails_only_the_pages_of_topics_and_groups(monitored, namespace):
    await namespace.topics.create("t", 1)
    await namespace.context.tree.write(Topics(namespace).topic_list.path, b"damaged")
    url = f"{await monitored.console()}api/"
    assert [(row["name"], row["records"]) for row in (await view(f"{url}streams"))["streams"]["rows"]] == [("t/0", 0)]
    assert [(await fetch(url + page)).status for page in ("topics", "groups", "group?name=g")] == [503] * 3


async def test_listing_all_streams_takes_requests_by_level_and_keeps_their_order(monitored, namespace):
    names = sorted(["a", "a/x", "a/x/y", "a-b", *(f"t{n}/0" for n in range(200))], key=lambda name: name.split("/"))
    for name in names:
        await namespace.create(name)
    monitored.store.requests.clear()
    assert [name async for name in namespace.list(recursive=True)] == names
    assert sum(count for name, count in monitored.store.requests.items() if name.startswith("tree.")) < 20


def test_work_pauses_by_its_quickest_recent_run_until_the_cluster_changes():
    class Clock:
        time = 0

        def now(self):
            return self.time

    pace = pacing.Pace(clock := Clock(), pacing.DEFAULT_INTERVAL, pacing.Share(10))
    for seconds in (1, 1, 8):  # the last has waited for a failed server
        with pace.run("healthy"):
            clock.time += seconds
            with pace.untimed():
                clock.time += 100
    clock.time += 9
    assert (pace.is_due("healthy"), pace.is_due("a bookie is down")) == (False, True)
    clock.time += 1
    assert pace.is_due("healthy")
