"""The questions that users bring to the console, asked in one browser about one cluster."""

import asyncio
import json
import re
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from itertools import count

import confluent_kafka as ck
import pytest
import pytest_asyncio
from confluent_kafka.admin import AdminClient

import bookkeeper
from bookkeeper import KeyedRecord
from bookkeeper.config import ServerConfiguration
from bookkeeper.console import pacing
from bookkeeper.console.service import ConsoleOptions, serve_console
from bookkeeper.runtime.ports import free_port
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.testing import EmbeddedCluster
from bookkeeper.topics.groups import partition_of_group
from tests.support.browser import TAB, chromium
from tests.support.scale import scaled
from tests.support.waiting import until

from .test_python_clients import confluent_consumer, result

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

NONE = "\N{EN DASH}"


class Site:
    """A cluster with a broker, and a console that can be restarted at its address."""

    def __init__(self, cluster, namespace):
        self.cluster = cluster
        self.namespace = namespace
        self.kafka = AdminClient({"bootstrap.servers": cluster.bootstrap_servers})
        self._port = free_port()
        self.url = f"http://127.0.0.1:{self._port}/"
        self._console = AsyncExitStack()

    async def start_console(self):
        config = ServerConfiguration.from_mapping({"metadataServiceUri": self.cluster.uri})
        options = ConsoleOptions(port=self._port, interval=0.2)
        await self._console.enter_async_context(serve_console(RealRuntime(), config, options))

    async def stop_console(self):
        await self._console.aclose()

    async def create(self, topic, *partitions):
        """Create a topic with the given records in each partition."""
        await self.namespace.topics.create(topic, len(partitions))
        async with self.namespace.topics.open_producer(topic) as producer:
            for index, records in enumerate(partitions):
                await producer.send_batch(records, partition=index)

    async def commit(self, group, topic, offset):
        def commit():
            offsets = ck.ConsumerGroupTopicPartitions(group, [ck.TopicPartition(topic, 0, offset)])
            with suppress(ck.KafkaException):  # the broker has yet to create its log of groups
                return not result(self.kafka.alter_consumer_group_offsets([offsets])).topic_partitions[0].error

        await until(lambda: asyncio.to_thread(commit), "the commit", pause=0.1)

    @asynccontextmanager
    async def producing(self, topic):
        async def produce(producer):
            for number in count():
                await producer.send(b"live %d " % number + b"x" * 100, key=b"k%d" % number)
                await asyncio.sleep(0.02)

        async with self.namespace.topics.open_producer(topic) as producer:
            task = asyncio.create_task(produce(producer))
            try:
                yield
            finally:
                task.cancel()
                with suppress(asyncio.CancelledError):
                    await task

    @asynccontextmanager
    async def without(self, *bookies):
        try:
            for bookie in bookies:
                await asyncio.to_thread(self.cluster.stop_bookie, bookie)
            yield
        finally:
            for bookie in bookies:
                await asyncio.to_thread(self.cluster.start_bookie, bookie)

    async def ensemble(self, stream):
        ledger_id = (await self.namespace.info(stream)).segments[-1].ledger_id
        return (await self.namespace.client.get_ledger_metadata(ledger_id)).last_ensemble[1]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site():
    with EmbeddedCluster(4, brokers=1) as cluster, pytest.MonkeyPatch.context() as patch:
        patch.setattr(pacing, "DEFAULT_INTERVAL", 50)  # shortens all pauses
        async with (
            bookkeeper.connect(cluster.uri) as client,
            bookkeeper.open_namespace("/streams", client=client) as namespace,
        ):
            running = Site(cluster, namespace)
            await running.start_console()
            yield running
            await running.stop_console()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_browser(tmp_path_factory):
    async with chromium(tmp_path_factory.mktemp("profile")) as browser:
        yield browser


@pytest_asyncio.fixture(loop_scope="module")
async def browser(shared_browser):
    await shared_browser.resize(1400, 900)
    await shared_browser.open("about:blank")
    await shared_browser.point_at("body")
    yield shared_browser
    assert await shared_browser.errors() == []


def column(rows, title):
    return [row[title] for row in rows]


def number(text):
    return float(re.sub(r"[^\d.]", "", text) or 0)


async def refreshes(browser, times=3):
    """Wait until the page has handled so many more responses."""
    await browser.run("performance.clearResourceTimings()")
    responses = "return performance.getEntriesByType('resource').length > arguments[0]"
    await until(lambda: browser.run(responses, times), "the page refreshes", pause=0.1)


async def test_the_busiest_topic_is_found_by_its_rate_and_has_a_chart(site, browser):
    names = [f"many-{n:03}" for n in range(scaled(30, 300))]
    for name in names:
        await site.namespace.topics.create(name, 1)
    busiest = names[-2]
    await browser.open(f"{site.url}#topics?q=many-")
    await browser.shows(f"1 to 25 of {len(names)}")
    await browser.click("Next →")
    await browser.shows_rows("Topics", lambda rows: rows[0]["Topic"] == names[25])
    await browser.click("← Previous")
    await browser.shows_rows("Topics", lambda rows: rows[0]["Topic"] == names[0])
    async with site.producing(busiest):
        for title in ("Records/s", "Last write", "Size"):
            await browser.click(title)
            await browser.shows(f"{title} ↓")
            await browser.shows_rows(
                "Topics", lambda rows: rows[0]["Topic"] == busiest and number(rows[0]["Records/s"])
            )
        first, second, *_ = await browser.rows("Topics")
        assert re.fullmatch(r"\d+ s ago", first["Last write"])
        assert (second["Last write"], second["Size"]) == (NONE, "0 B")
        await browser.click(busiest)
        line = "return document.querySelector('svg[aria-label=\"Records per second\"] .line')?.getBBox().height"
        await until(lambda: browser.run(line), "the chart has a line that rises", pause=0.1)


async def test_short_lists_are_sorted_and_filtered_too(site, browser):
    await site.namespace.topics.create("settings", 1)
    await browser.open(f"{site.url}#bookies")
    await browser.click("Bookie")
    await browser.click("Bookie ↑")
    expected = sorted(site.cluster.bookies, key=lambda bookie: -int(bookie.rpartition(":")[2]))
    await browser.shows_rows("Bookies", lambda rows: column(rows, "Bookie") == expected)
    await browser.open(f"{site.url}#topic?name=settings")
    await browser.shows("segment.ms")
    await browser.submit("[name='settings.q']", "RETENTION.m")
    await browser.shows_rows("Configurations", lambda rows: column(rows, "Name") == ["retention.ms"])
    await refreshes(browser)
    assert await browser.run("return document.activeElement.value") == "RETENTION.m"


async def test_back_reload_and_the_next_page_keep_the_place(site, browser):
    async with site.namespace.open_writer("segments", create=True) as writer:
        for _ in range(52):
            await writer.append(b"record")
            await writer.roll()
    await browser.open(f"{site.url}#stream?name=segments")
    await browser.shows("1 to 25 of 5")
    await browser.point_at("[data-key=Segments] tr:nth-child(10) a")
    place = await browser.run("return scrollY")
    assert place > 500

    async def is_in_place(text):
        await browser.shows(text)
        return await browser.run("return scrollY") == place

    await browser.click_here()
    await browser.shows("Fragments", "of the stream segments")
    await browser.command("/back")
    assert await is_in_place("1 to 25 of 5")
    await browser.command("/refresh")
    assert await is_in_place("1 to 25 of 5")
    await browser.click("Next →")
    assert await is_in_place("26 to 50 of 5")
    await browser.click("Segment ↓")
    await browser.shows_rows("Segments", lambda rows: rows[0]["Segment"] == "1")


async def test_repeating_a_search_finds_a_new_record(site, browser):
    await site.create("repeated", [b"other"])
    await browser.open(f"{site.url}#topic?name=repeated&q=late")
    await browser.shows("0 found")
    async with site.namespace.topics.open_producer("repeated") as producer:
        await producer.send(b"value", key=b"late")
    await browser.click("Show")
    await browser.shows("1 found")


async def test_a_search_that_failed_during_an_outage_gets_its_result(site, browser):
    await site.create("outage", [b"needle", b"hay"])
    await browser.open(f"{site.url}#topic?name=outage")
    await browser.shows("needle")
    await site.stop_console()
    try:
        await browser.submit("[name=q]", "needle")
        await browser.shows("No data from the console's server", "Offline")
    finally:
        await site.start_console()
    await browser.shows("1 found")
    assert "No data" not in await browser.text()
    async with site.without(*await site.ensemble("outage/0")):
        await browser.submit("[name=q]", "hay")
        await until(lambda: browser.run("return document.querySelector('p.error')"), "the error", pause=0.1)
    await browser.shows("1 found", "hay")


async def test_records_count_neither_compacted_nor_aborted_ones(site, browser):
    records = [KeyedRecord(b"value", b"%d" % (n % 3)) for n in range(90)]
    await site.create("counted-compacted", records)
    await site.namespace.topics.create("counted-aborted", 1)
    await browser.open(f"{site.url}#topics?q=counted-")
    await browser.shows_rows("Topics", lambda rows: column(rows, "Records") == ["0", "90"])
    await site.namespace.topics.alter("counted-compacted", configs={"cleanup.policy": "compact"})
    await site.namespace.compact("counted-compacted/0", force=True)

    def transact():
        with ck.Producer({"bootstrap.servers": site.cluster.bootstrap_servers, "transactional.id": "t"}) as producer:
            producer.init_transactions(60)
            for records, end in ((5, producer.commit_transaction), (7, producer.abort_transaction)) * 2:
                producer.begin_transaction()
                for _ in range(records):
                    producer.produce("counted-aborted", b"value")
                producer.flush(60)
                end(60)

    await asyncio.to_thread(transact)
    await browser.shows_rows("Topics", lambda rows: column(rows, "Records") == ["10", "3"])
    await browser.click("counted-aborted")
    await browser.shows_rows("Partitions", lambda rows: (rows[0]["End"], rows[0]["Records"]) == ("24", "10"))


async def test_the_lag_of_a_new_group_starts_at_all_records_and_falls(site, browser):
    await site.create("backlog", *[[b"value"] * 80] * 3)
    settings = {"enable.auto.commit": False}
    with closing(confluent_consumer(site.cluster.bootstrap_servers, "newcomer", **settings)) as consumer:
        consumer.subscribe(["backlog"])
        await until(lambda: asyncio.to_thread(consumer.poll, 0.1), "the assignment")
        await browser.open(f"{site.url}#groups?q=newcomer")
        await browser.shows_rows("Groups", lambda rows: rows[0]["Lag"] == "up to 240")
        for partition, offset, lag in ((0, 50, "up to 190"), (1, 80, "up to 110"), (2, 70, "40")):
            await asyncio.to_thread(
                consumer.commit, offsets=[ck.TopicPartition("backlog", partition, offset)], asynchronous=False
            )
            await browser.shows_rows("Groups", lambda rows, lag=lag: rows[0]["Lag"] == lag)
        await browser.click("newcomer")
        await browser.shows_rows("Partitions", lambda rows: column(rows, "Lag") == ["30", "0", "10"])
        await browser.open(f"{site.url}#topics?q=backlog")
        await browser.shows_rows("Topics", lambda rows: rows[0]["Largest lag"] == "40")


async def test_space_follows_a_producer_and_shows_its_age(site, browser, monkeypatch):
    await site.namespace.topics.create("growing", 1)
    await browser.open(f"{site.url}#space?q=growing")
    card = "Sizes before replication"
    async with site.producing("growing"):
        [first] = await browser.shows_rows(card, lambda rows: rows[0]["Total"].endswith("kB"))
        await browser.shows_rows(card, lambda rows: number(rows[0]["Total"]) > number(first["Total"]))
        monkeypatch.setattr(pacing.Pace, "is_due", lambda *_: False)
        age = "return Number(/As of (\\d+) s ago/.exec(document.body.innerText)[1]) >= 2"
        await until(lambda: browser.run(age), "the age grows", pause=0.1)


async def test_all_groups_of_a_topic_can_be_reached(site, browser):
    await site.create("popular", [b"value"] * 30)
    await asyncio.gather(*(site.commit(f"fan-{n:02}", "popular", n) for n in range(30)))
    await browser.open(f"{site.url}#topic?name=popular")
    await browser.shows("1 to 25 of 30")
    await browser.click("Next →")
    await browser.shows_rows("Consumer groups", lambda rows: column(rows, "Lag") == ["5", "4", "3", "2", "1"])


async def test_data_at_risk_is_named_by_topic_and_stream(site, browser):
    await site.create("exposed", [b"value"])
    bookie = (await site.ensemble("exposed/0"))[0]
    async with site.without(bookie):
        await browser.open(f"{site.url}#cluster?risk.q=exposed")
        [row] = await browser.shows_rows("Data at risk", lambda rows: True)
        assert (row["Topic or stream"], row["Affected streams"]) == ("exposed", "exposed/0")
        await browser.open(f"{site.url}#topics?q=exposed")
        await browser.shows_rows("Topics", lambda rows: "under-replicated" in rows[0]["State"])
        for name in ("exposed", "exposed/0"):
            await browser.open(f"{site.url}#ledgers?q={name}")
            await browser.shows_rows("Ledgers", lambda rows: column(rows, "Stream") == ["exposed/0"])
        await browser.click("exposed/0")
        await browser.shows_rows("Segments", lambda rows: column(rows, "Health") == ["under-replicated"])
    await browser.shows_rows("Segments", lambda rows: column(rows, "Health") == ["ok"])


@pytest.mark.parametrize("how", ["pause", "selection"])
async def test_a_page_that_stands_still_claims_no_health(site, browser, how):
    await browser.open(site.url)
    await browser.shows("Healthy", "none down", "Nothing needs to be done")
    if how == "pause":
        await browser.click("Pause")
        await browser.shows("Paused. Showing data from")
    else:
        await browser.run("getSelection().selectAllChildren(document.querySelector('.tiles .muted'))")
        await until(lambda: browser.run("return document.querySelector('.tiles [data-paused]')"), pause=0.1)
    async with site.without(0):
        await until(lambda: browser.run("return /warning|danger/.test(document.title)"), "the header", pause=0.1)
        await refreshes(browser, 1)
        text = await browser.text()
        assert "4 of 4" in text
        assert not [claim for claim in ("Healthy", "none down", "Nothing needs to be done") if claim in text]
        await (browser.click("Resume") if how == "pause" else browser.run("getSelection().removeAllRanges()"))
        await browser.shows("3 of 4", "1 down")


async def test_a_search_finds_what_was_copied_from_the_page(site, browser):
    order = json.dumps({"id": 7, "items": [{"sku": "a-1"}]}, separators=(",", ":")).encode()
    await site.create("copied", [KeyedRecord(order, b"order-7"), b"\xca\xfe\x00\x01", b"other"])
    await browser.open(f"{site.url}#topic?name=copied")
    await browser.shows("order-7")
    await browser.run("document.querySelectorAll('details').forEach((each) => { each.open = true; })")
    _, binary, indented = await browser.run(
        "return [...document.querySelectorAll('.value .payload')].map(e => e.innerText)"
    )
    pasted = " ".join(indented.splitlines()[1:5])
    for query, offset in ((pasted, "0"), (binary, "1"), ("order-7 ", "0")):
        await browser.submit("[name=q]", query)
        await browser.shows_rows("1 found", lambda rows, offset=offset: rows[0]["Offset"] == offset)


async def test_older_records_and_whole_values_can_be_reached(site, browser):
    large = b"x" * 20_000 + b"the end"
    await site.create("paged", [b"short %d" % n for n in range(60)], [*[b"long"] * 98, (7).to_bytes(8), large])
    await browser.open(f"{site.url}#topic?name=paged&partition=0")
    await browser.click("← Older")
    await browser.shows_rows("Records", lambda rows: column(rows, "Offset") == [*map(str, range(34, 9, -1))])
    await browser.submit("[name=q]", "short")
    await browser.shows_rows("25 found", lambda rows: rows[0]["Offset"] == "59")
    await browser.click("← Search older")
    await browser.shows_rows("25 found", lambda rows: rows[0]["Offset"] == "34")
    await browser.open(f"{site.url}#topic?name=paged&from=70")
    await browser.shows_rows("Records", lambda rows: (rows[0]["Partition"], rows[0]["Offset"]) == ("1", "70"))
    await browser.click("Newer →")
    await browser.shows("00 00 00 00 00 00 00 07 (hex, 7 as an integer)")
    await browser.run("document.querySelectorAll('details').forEach((each) => { each.open = true; })")
    assert not re.search("registry|not decoded|the end", await browser.text())
    await browser.click("Show the whole record →")
    await browser.shows(large.decode())


async def test_rows_stay_under_the_pointer_and_the_focus_while_records_arrive(site, browser):
    await site.create("live", [b"first"] * 25)
    records = "[data-key=Records].card table"
    async with site.producing("live"):
        await browser.open(f"{site.url}#topic?name=live")
        await browser.shows_rows("Records", lambda rows: rows[-1]["Value"].startswith("live"))
        await browser.point_at(f"{records} tr:nth-child(5) summary")
        await until(lambda: browser.run("return document.querySelector('section[data-paused]')"), pause=0.1)
        pointed = await browser.run("return document.querySelector('summary:hover').innerText")
        await refreshes(browser)
        await browser.click_here()
        assert await browser.run("return document.querySelector('details[open] .value').innerText") == pointed
        await browser.click_here()
        await browser.point_at("footer")
        await browser.shows_rows("Records", lambda rows: pointed not in column(rows, "Value"))

        await browser.press(TAB)  # after Tab, a focus counts as the keyboard's
        focus = f"document.querySelector('{records} summary').focus(); return document.activeElement.innerText"
        focused = await browser.run(focus)
        await refreshes(browser)
        assert await browser.run("return document.activeElement.innerText") == focused


async def test_groups_that_can_be_read_are_shown_while_two_bookies_are_down(site, browser):
    await site.create("shared", [b"value"])
    names = [f"survivor-{n:02}" for n in range(20)]
    await asyncio.gather(*(site.commit(name, "shared", 0) for name in names))
    ensembles = {name: {*await site.ensemble(f"__consumer_offsets/{partition_of_group(name, 8)}")} for name in names}
    lost = ensembles[names[0]]
    kept = next(each for each in ensembles.values() if each != lost)
    down = {*(lost - kept), min(lost & kept)}
    await browser.open(f"{site.url}#groups?q=survivor")
    await browser.shows_rows("Groups", lambda rows: len(rows) == 20)

    def shown(rows):
        return [row["Group"].split()[0] for row in rows]

    async with site.without(*down):
        readable = [name for name in names if not down <= ensembles[name]]
        await browser.shows_rows("Groups", lambda rows: shown(rows) == readable)
        await browser.shows("are missing from this list")
    await browser.shows_rows("Groups", lambda rows: column(rows, "Lag") == ["1"] * 20)


async def test_an_unreadable_partition_blanks_no_page(site, browser):
    await site.namespace.topics.create("partly", 2)
    await site.commit("patient", "partly", 0)
    async with site.namespace.open_writer("partly/0") as writer:
        await writer.append(b"in an open segment", key=None)
        ledger_id = (await site.namespace.info("partly/0")).segments[-1].ledger_id
        await site.namespace.client.delete_ledger(ledger_id, ignore_stream=True)
        try:
            await browser.open(f"{site.url}#group?name=patient")
            await browser.shows_rows("Partitions", lambda rows: column(rows, "Lag") == ["unknown", "0"])
            await browser.open(f"{site.url}#topic?name=partly")
            await browser.shows_rows("Partitions", lambda rows: column(rows, "Records") == [NONE, "0"])
            await browser.open(f"{site.url}#topics?q=partly")
            await browser.shows_rows("Topics", lambda rows: "partly/0: " in rows[0]["State"])
        finally:
            await writer.abort()
            await site.namespace.topics.delete("partly")


async def test_a_deleted_topic_leaves_its_groups(site, browser):
    for topic in ("kept", "removed"):
        await site.create(topic, [b"value"])
        await site.commit("both", topic, 0)
    await browser.open(f"{site.url}#groups?q=both")
    await browser.shows_rows("Groups", lambda rows: rows[0]["Topics"] == "kept, removed")
    await site.namespace.topics.delete("removed")
    await browser.shows_rows("Groups", lambda rows: (rows[0]["Topics"], rows[0]["Lag"]) == ("kept", "1"))


async def test_forms_and_lists_fit_and_an_impossible_date_is_refused(site, browser):
    await site.create("a-topic-whose-name-is-too-long-for-a-phone", [b"value"])
    await site.commit("a-group-whose-name-is-too-long-for-a-phone", "a-topic-whose-name-is-too-long-for-a-phone", 0)
    await browser.open(f"{site.url}#topic?name=a-topic-whose-name-is-too-long-for-a-phone")
    await browser.shows("value")
    cut = """return [...document.querySelectorAll("#controls input")].filter((input) => {
        input.value = input.placeholder;
        const isCut = input.scrollWidth > input.clientWidth;
        input.value = "";
        return isCut;
    }).map((input) => input.placeholder)"""
    assert await browser.run(cut) == []
    await browser.submit("[name=from]", "2027-02-31")
    await browser.shows("'2027-02-31' is not a valid time")
    await browser.resize(375, 700)
    for page, card in (("groups?q=phone", "Groups"), ("topics?q=phone", "Topics")):
        await browser.open(f"{site.url}#{page}")
        await browser.shows_rows(card, lambda rows: True)
        rightmost = "return Math.max(...[...document.querySelectorAll('td')].map(e => e.getBoundingClientRect().right))"
        assert await browser.run(rightmost) <= 375


async def test_the_overview_has_the_age_of_the_recovery_point(site, browser):
    await asyncio.to_thread(site.cluster.add_bucket)
    await bookkeeper.Admin(site.namespace.client).tier.flush()
    await browser.open(site.url)
    await until(lambda: browser.run(r"return /Recovery point\s+\d.* old/.test(document.body.innerText)"), "its age")
