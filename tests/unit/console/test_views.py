"""The JSON behind the console's views."""

import sys

import pytest

from bookkeeper import BookieGroups
from bookkeeper.administration.admin import Admin
from bookkeeper.bookie.host.health import Health
from bookkeeper.config import ServerConfiguration
from bookkeeper.console import ledgers, monitor, traffic
from bookkeeper.console.previews import preview
from bookkeeper.console.scrape import ScrapeError, metrics_endpoint
from bookkeeper.metadata.api import BookieServiceInfo, Endpoint
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.namespace.opening import open_namespace
from bookkeeper.streams.ledgers import Replication
from bookkeeper.topics.catalog import Topics
from tests.support.monitored import fetch, findings, view
from tests.support.scale import scaled
from tests.support.waiting import until


async def create_ledgers(client, ids):
    for n in ids:
        record = LedgerMetadata(
            n, 1, 1, 1, {0: (f"b{n % 2}",)}, password=b"s3cret", custom_metadata={"topic": b"t%d" % (n % 5)}
        )
        await client.context.driver.ledgers.create(n, record.close(9, 100) if n % 3 else record)


async def test_search_pages_through_exactly_the_matching_ledgers(monitored, monkeypatch):
    monkeypatch.setattr(ledgers, "PAGE_SIZE", 8)
    await monitored.bookie("b1")
    client, ids = await monitored.client(), [*range(70), 2**63 - 1]
    await create_ledgers(client, ids)
    url = f"{await monitored.console(interval=600)}api/ledgers"
    await view(url)
    await client.delete_ledger(ids.pop(30))
    for query, matches in {
        "": lambda n: True,
        "bookie=b1&state=open": lambda n: n % 6 == 3,
        "health=unreadable&q=t2": lambda n: n % 10 == 2,
        "health=unrecoverable": lambda n: n % 6 == 0,
        "q=0x11": lambda n: n == 17,
        "q=9999999999999999999": lambda n: False,
    }.items():
        pages = [(await view(f"{url}?{query}"))["ledgers"]]
        while (start := pages[-1]["start"] + pages[-1]["size"]) < pages[-1]["total"]:
            pages.append((await view(f"{url}?{query}&start={start}"))["ledgers"])
        assert [int(row["id"]) for page in pages for row in page["rows"]] == list(filter(matches, ids[::-1]))
        assert "s3cret" not in str(pages)
    await create_ledgers(client, [500])
    assert (await view(f"{url}?q=500"))["ledgers"]["rows"][0]["id"] == "500"  # before the next scan


async def test_ledgers_are_sorted_across_pages(monitored):
    client = await monitored.client()
    lengths = {n: n * 37 % 101 for n in range(60)}
    for n, length in lengths.items():
        await client.context.driver.ledgers.create(n, LedgerMetadata(n, 1, 1, 1, {0: (f"b{n % 2}",)}).close(9, length))
    url = f"{await monitored.console(interval=600)}api/ledgers"

    async def ids(query):
        return [int(row["id"]) for row in (await view(f"{url}?{query}"))["ledgers"]["rows"]]

    smallest_first = sorted(lengths, key=lengths.get)
    assert await ids("sort=-length") + await ids("sort=-length&start=50") == smallest_first[::-1]
    assert await ids("sort=length&bookie=b1") == [n for n in smallest_first if n % 2]
    assert await ids("sort=id&start=1000") == list(range(50, 60))  # the last page


async def test_the_cost_of_a_page_does_not_grow_with_the_number_of_ledgers(monitored, monkeypatch):
    """The cost is the number of Python lines run on the server's event loop."""
    monkeypatch.setattr("bookkeeper.http_api.metrics.store.INTERVAL_SECONDS", 600)
    client, small = await monitored.client(), scaled(400, 10_000)
    pages = [
        "cluster",
        "bookies",
        "ledgers",
        "ledgers?start=99",
        "ledgers?bookie=b1&state=open",
        "ledgers?q=x",
        "ledger?id=7",
    ]

    async def cost(url):
        lines, tracer = 0, sys.gettrace()

        def count(*_):
            nonlocal lines
            lines += 1
            return count

        sys.settrace(count)
        try:
            assert (await fetch(url)).status == 200
        finally:
            sys.settrace(tracer)
        return lines

    costs = []
    for ids in (range(small), range(small, 10 * small)):
        await create_ledgers(client, ids)
        url = f"{await monitored.console(interval=600)}api/"
        assert (await view(url + "cluster"))["ledgers"]["count"] == ids.stop
        costs.append({page: min([await cost(url + page) for _ in range(3)]) for page in pages})
    print(costs)
    assert all(costs[1][page] < 1.5 * costs[0][page] for page in pages), costs


async def test_fragments_name_only_the_bookies_that_hold_entries(monitored):
    await monitored.bookie("b1")
    ensembles = {0: ("b1", "b2", "b3"), 1: ("b1", "b4", "b3"), 10: ("b1", "b4", "b5")}
    record = LedgerMetadata(7, 3, 2, 2, ensembles, password=b"s3cret").close(9, 100)
    await (await monitored.client()).context.driver.ledgers.create(7, record)
    data = await view(f"{await monitored.console()}api/ledger?id=7")
    assert data["fragments"] == [
        {"first": 0, "last": 0, "holders": ["b1", "b2"], "replicas": 1},
        {"first": 1, "last": 9, "holders": ["b1", "b3", "b4"], "replicas": 0},
        {"first": 10, "last": 9, "holders": [], "replicas": None},
    ]
    assert data["health"] == "unreadable"
    assert "s3cret" not in str(data)


async def test_a_stream_is_shown_without_disturbing_it_and_while_its_bookie_is_down(monitored):
    node = await monitored.bookie("b1")
    url, client = f"{await monitored.console()}api/", await monitored.client()
    assert (await view(url + "streams"))["streams"]["rows"] == []
    namespace = await open_namespace(
        "/streams", client=client, create=True, replication=Replication(1, 1, 1), client_id="app"
    )
    for number in range(30):
        await namespace.create(f"s/{number:02}")
    async with namespace.open_writer("s/00") as writer:
        positions = [await writer.append(b"%d" % n) for n in range(12)]
    await namespace.subscriptions("s/00").commit("billing", positions[4])
    stream = url + "stream?name=s/00"

    def values(data):
        return [int(record["value"]["text"]) for record in data["latest"]["value"]]

    async with namespace.open_writer("s/00") as writer:
        await writer.append(b"12")
        data = await view(stream, lambda data: values(data) == list(range(12, 2, -1)))
        assert (data["owner"], [each["records"] for each in data["segments"]["rows"]]) == ("app", [None, 12])
        assert (await writer.append(b"13")).segment == 2  # not fenced
    assert (await view(stream))["subscribers"]["value"]["rows"][0]["lag"] == {"value": 10}
    page = await view(
        url + "streams", lambda data: data["streams"]["total"] == 30 and data["streams"]["rows"][0]["lag"] == 10
    )
    rest = await view(f"{url}streams?start=25")
    assert [row["name"] for row in page["streams"]["rows"] + rest["streams"]["rows"]] == [
        f"s/{n:02}" for n in range(30)
    ]
    await namespace.truncate("s/00", positions[10], force=True)
    assert values(await view(stream)) == [13, 12, 11, 10]
    assert values(await view(url + "stream?name=s/01")) == []
    await node.stop()
    data = await view(stream)
    assert data["latest"]["error"]
    assert data["segments"]["total"] == 2


async def test_invalid_requests_get_an_explanation(monitored):
    await open_namespace("/streams", client=await monitored.client(), create=True)
    url = f"{await monitored.console()}api/"
    await view(url + "cluster")
    invalid = ["ledger", "ledger?id=x", "ledgers?start=-1", "stream", "stream?name=../x", "streams?namespace=/other"]
    invalid += ["ledgers?sort=password"]
    for status, paths in ((400, invalid), (404, ["ledger?id=1", "stream?name=none"])):
        for path in paths:
            response = await fetch(url + path)
            assert (response.status, bool(response.json["error"])) == (status, True), path
    assert (await fetch(url + "cluster", headers={"Host": "other.invalid", "User-Agent": "Mozilla/5.0"})).status == 403


async def test_the_console_starts_during_an_outage_and_recovers(monitored):
    await monitored.bookie("b1")
    monitored.store.down = True
    url = f"{await monitored.console(metadataTimeoutSec=1)}api/"
    response = await fetch(url + "ledgers")
    assert response.status == 503
    assert findings((await fetch(url + "cluster")).json) == {"store-unreachable"}
    monitored.store.down = False
    data = await view(url + "cluster", lambda data: not data["status"]["store_error"])
    assert [bookie["id"] for bookie in data["bookies"]] == ["b1"]


def sample(time, adds, milliseconds, p99):
    return traffic.parse(
        f'bookkeeper_server_ADD_ENTRY{{success="true",quantile="0.99"}} {p99}\n'
        f'bookkeeper_server_ADD_ENTRY_count{{success="false"}} {time}\n'
        f'bookkeeper_server_ADD_ENTRY_count{{success="true"}} {adds}\n'
        f'bookkeeper_server_ADD_ENTRY_sum{{success="true"}} {milliseconds}\n',
        time,
    )


def test_rates_are_summed_and_unmeasured_values_are_omitted():
    start = sample(0, 100, 100, "NaN")
    busy, slow = traffic.rates(start, sample(2, 280, "2.8E2", 3)), traffic.rates(start, sample(2, 120, 320, 40))
    assert traffic.combine([busy, slow]) == {"adds": 100, "add_mean": 2, "add_p99": 40}
    assert traffic.combine([traffic.rates(start, sample(2, 100, 100, "NaN"))]) == {"adds": 0}
    assert traffic.rates(start, sample(2, 5, 5, 1)) == {}  # restarted


def test_metrics_addresses_of_java_bookies():
    def address(api_host, **settings):
        api = [Endpoint("httpserver", api_host, 8080, "http")] if api_host else []
        services = {"b": BookieServiceInfo((*api, Endpoint("bookie", "b.invalid", 3181)))}
        found = metrics_endpoint(ServerConfiguration.from_mapping(settings), services, "b")
        return f"{found.protocol}://{found.host}:{found.port}"

    assert address("0.0.0.0") == "http://b.invalid:8080"
    assert address("0.0.0.0", httpServerTlsEnable=True) == "https://b.invalid:8080"
    assert address(None, statsProviderClass="prometheus") == "http://b.invalid:8000"
    for host, reason in (("127.0.0.1", "loopback"), (None, "httpServerEnabled")):
        with pytest.raises(ScrapeError, match=reason):
            address(host)


def test_previews_are_bounded_and_do_not_split_characters():
    assert preview("€".encode() * 1000) == {"text": "€" * 170, "hex": False, "cut": True, "size": 3000}
    assert preview(b"\xff\x00")["text"] == "ff 00"


async def test_a_hanging_disk_and_an_expiring_certificate_are_shown(monitored, monkeypatch):
    inspect = monitor.inspect_status

    async def unhealthy(*arguments):
        snapshot = await inspect(*arguments)
        snapshot.health = {"b1": Health(stalled=["/journal"], certificates={"b1.pem": snapshot.now_ms + 3_600_000})}
        return snapshot

    monkeypatch.setattr(monitor, "inspect_status", unhealthy)
    await monitored.bookie("b1")
    data = await view(f"{await monitored.console()}api/cluster", lambda data: data["bookies"])
    assert (data["bookies"][0]["state"], data["status"]["health"]) == ("disk hangs", "danger")
    assert findings(data) >= {"disk-stalled", "certificate-expiry"}


async def test_the_console_shows_exactly_the_findings_of_doctor(monitored):
    await monitored.bookie("b1")
    await monitored.bookie("b2")
    client = await monitored.client()
    admin, driver = Admin(client), client.context.driver.unwrapped
    await create_ledgers(client, range(4))
    confined = LedgerMetadata(9, 1, 1, 1, {0: ("b1",)}, custom_metadata=BookieGroups("ssd").metadata())
    await driver.ledgers.create(9, confined.close(9, 100))
    await driver.underreplication.mark(2, ["b0"])
    await driver.underreplication.disable()
    namespace = await open_namespace("/other", client=client, create=True)  # which the console does not browse
    await Topics(namespace).create("orders", 2)
    url = f"{await monitored.console()}api/cluster"

    async def same_findings():
        expected = [each.as_json() for each in (await admin.diagnose()).findings]
        shown = (await view(url))["findings"]
        return ageless(shown) == ageless(expected) and {each["name"] for each in shown}

    def ageless(found):
        return [each | {"what": each["what"].partition(", the oldest")[0]} for each in found]

    names = await until(same_findings, "the console agrees with doctor", pause=0.2)
    assert names >= {"unreadable", "marked", "repair-disabled", "outside-groups", "small-groups", "partitions-offline"}
    await Topics(namespace).delete("orders")
    assert "partitions-offline" not in await until(same_findings, "the console follows the deletion", pause=0.2)


async def test_streams_are_checked_only_while_a_page_is_open(monitored, monkeypatch):
    passes = []

    async def check(*_, **__):
        passes.append(None)
        return []

    monkeypatch.setattr(monitor, "stream_findings", check)
    monkeypatch.setattr(monitor, "IDLE_SECONDS", -1)
    url = f"{await monitored.console(interval=0.02)}api/cluster"
    await view(url, lambda data: len(data["history"]) > 10)
    assert len(passes) == 1
    monkeypatch.setattr(monitor, "IDLE_SECONDS", 600)
    await view(url, lambda _: len(passes) > 1)
