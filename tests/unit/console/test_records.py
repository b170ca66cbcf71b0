"""Browsing and searching a stream's records."""

import json
from datetime import UTC, datetime
from urllib.parse import urlencode

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bookkeeper import Codec, CompactionPolicy, KeyedRecord, Replication, StreamPolicy, open_namespace
from bookkeeper.console import backwards, search
from bookkeeper.console.previews import formatted, preview
from bookkeeper.topics.offsets import Offsets
from tests.support.browser import chromium
from tests.unit.console.test_views import fetch, view

JSON = st.recursive(
    st.none() | st.integers() | st.text(), lambda each: st.lists(each) | st.dictionaries(st.text(), each), max_leaves=8
)


@given(st.lists(JSON, max_size=3))
def test_formatting_is_that_of_the_json_module(value):
    assert formatted(json.dumps(value).encode(), 1 << 20)["text"] == json.dumps(value, indent=2)


def test_formatting_changes_no_number_or_key_and_leaves_other_text():
    assert formatted(b'{"a":1.10,"a":1e999}', 100)["text"] == '{\n  "a": 1.10,\n  "a": 1e999\n}'
    for text in ("{not json}", "[" * 5000, "[1] [2]"):
        assert formatted(text.encode(), 10_000)["text"] == text


@pytest.fixture
async def namespace(monitored):
    await monitored.bookie("b1")
    client = await monitored.client()
    return await open_namespace("/streams", client=client, create=True, replication=Replication(1, 1, 1))


@pytest.fixture
async def writer(namespace):
    """60 keyed records, a minute apart, in a segment that is still open."""
    async with namespace.open_writer("a", create=True, keyed=True) as opened:
        for n in range(60):
            value = json.dumps({"n": n, "note": "<b>Größe</b>" if n % 20 == 7 else "plain"}, ensure_ascii=False)
            time = datetime(2024, 6, 1, 12, n, tzinfo=UTC)
            opened.append_nowait(value.encode(), key=b"k%d" % n, headers={"<i>": b"h%d" % n}, timestamp=time)
        await opened.flush()
        yield opened


async def test_paging_starts_and_search(monitored, namespace, writer, monkeypatch):
    url = f"{await monitored.console()}api/"

    async def page(start="", q="", **more):
        data = await view(f"{url}records?{urlencode({'name': 'a', 'from': start, 'q': q, **more})}")
        return [int(record["sequence"]) for record in data["records"]], data

    shown, data = await page()
    assert (shown, data["newer"]) == (list(range(35, 60)), None)
    shown, data = await page(data["older"])
    assert (shown, data["remaining"]) == (list(range(10, 35)), 25)
    assert (await page(data["newer"]))[0] == list(range(35, 60))
    assert (await page(data["older"]))[1]["older"] is None
    assert (await page("time:2024-06-01T14:58+02:00"))[0] == [58, 59]
    assert (await page("9/0/0"))[1]["older"] == "last:25"
    for query, expected in {"GRÖSSE": [7, 27, 47], "k59": [59], "<i>: h58": [58], "KV": []}.items():
        assert (await page("earliest", query))[0] == expected
        assert (await page(q=query))[0] == expected[::-1]
    monkeypatch.setattr(search, "SEARCH_RECORDS", 30)
    shown, data = await page(q="größe")
    assert (shown, data["scanned"], data["remaining"]) == ([47], 30, 30)
    shown, data = await page(q="größe", before=data["before"])
    assert (shown, data["before"]) == ([27, 7], None)
    shown, data = await page("earliest", "größe")
    assert (shown, data["scanned"], data["remaining"]) == ([7, 27], 30, 30)
    assert (await page(data["newer"], "größe"))[0] == [47]
    for start in ("soon", "sequence:99", "time:0001-01-01T00:00+10:00", "1/0/1@99"):
        assert (await fetch(f"{url}records?{urlencode({'name': 'a', 'from': start})}")).status == 400, start
    summary = await view(f"{url}stream?name=a")
    assert (summary["count"], summary["state"]) == ({"value": 60}, "writing")
    assert (await writer.append(b"not fenced", key=None)).segment == 1


async def test_pages_of_a_compacted_stream_are_full(monitored, namespace):
    async with namespace.open_writer("a", create=True, keyed=True) as writer:
        await writer.append_batch([KeyedRecord(b"v", b"%d" % (n // 2)).encode() for n in range(120)])
    await namespace.set_policy(StreamPolicy(codec=Codec.KV1, compaction=CompactionPolicy(grace=0)), "a")
    await namespace.compact("a")
    url, start = f"{await monitored.console()}api/", ""
    for first in (71, 21):
        data = await view(f"{url}records?name=a&from={start}")
        assert [int(record["sequence"]) for record in data["records"]] == list(range(first, first + 50, 2))
        start = data["older"]
    [segment] = (await view(f"{url}stream?name=a"))["segments"]["rows"]
    assert (segment["records"], segment["states"]) == (60, ["completed", "compacted"])


@pytest.mark.parametrize("buffer_bytes", [1, 5000, 1 << 20])
async def test_reading_backwards_yields_each_record_once_across_gaps(namespace, monkeypatch, buffer_bytes):
    monkeypatch.setattr(backwards, "BUFFER_BYTES", buffer_bytes)
    keys = {"a": [*range(20), *[20] * 500, *range(21, 40)], "b": range(40)}
    for name, numbers in keys.items():
        async with namespace.open_writer(name, create=True, keyed=True) as writer:
            await writer.append_batch([KeyedRecord(b"v", b"%d" % n, event_ms=n).encode() for n in numbers])
    await namespace.set_policy(StreamPolicy(codec=Codec.KV1, compaction=CompactionPolicy(grace=0)), "a")
    await namespace.compact("a")
    batches = backwards.newest_first(namespace, {"a": Offsets(3, 538), "b": Offsets(0, 30)})
    found = [(int(record.key), name) async for batch in batches for name, record in batch]
    expected = [(n, "a") for n in range(3, 39)] + [(n, "b") for n in range(30)]
    assert found == sorted(expected, key=lambda each: (-each[0], each[1]))


async def test_all_of_a_large_record_can_be_read(monitored, namespace):
    value, headers = b"\xff" * 20_000, {f"h{n}": b"x" * 600 for n in range(60)}
    async with namespace.open_writer("a", create=True, keyed=True) as writer:
        await writer.append(value, key=b"k" * 600, headers=headers)
        following = await writer.append(b"small", key=None)
    url = f"{await monitored.console()}api/records?name=a"
    cut, small = (await view(url))["records"]
    assert (cut["is_cut"], cut["more_headers"], small["is_cut"]) == (True, 10, False)
    [whole] = (await view(f"{url}&whole=true&from={cut['position']}"))["records"]
    assert (bytes.fromhex(whole["value"]["text"]), whole["key"]["text"]) == (value, "k" * 600)
    assert {name["text"]: data["text"].encode() for name, data in whole["headers"]} == headers
    await namespace.truncate("a", following)
    assert "deleted" in (await fetch(f"{url}&whole=true&from={cut['position']}")).json["error"]


@given(st.dictionaries(st.text(), JSON, min_size=1, max_size=3), st.booleans(), st.data())
def test_any_lines_of_indented_json_are_found_in_the_stored_value(value, is_ascii, data):
    stored = json.dumps(value, separators=(",", ":"), ensure_ascii=is_ascii).encode()
    lines = formatted(stored, None)["text"].split("\n")
    first = data.draw(st.integers(0, len(lines) - 1))
    pasted = " ".join(lines[first : first + data.draw(st.integers(1, 4))])
    assert search.Search(pasted, lambda: 0).matches(None, (), stored)


@pytest.mark.parametrize(
    ("query", "value", "is_found"),
    [
        ("FF 00", b"\x01\xff\x00", True),
        ("61 62", b"ab", False),
        ("300", (300).to_bytes(8), True),
        (r"a\u001bb", b"a\x1bb", True),
        ("one two", b"one\ntwo", True),
        ("one two", b"onetwo", False),
        (" ", b"word", False),
    ],
)
def test_a_search_finds_values_as_they_are_shown(query, value, is_found):
    assert search.Search(query, lambda: 0).matches(None, (), value) is is_found


async def test_typed_rows_and_undecodable_records(monitored, namespace):
    await namespace.create("t", columns="id bigint")
    schema = await namespace.schema("t")
    async with namespace.open_writer("t") as writer:
        await writer.append_batch([schema.encode({"id": 2**62}), schema.encode({"id": 1}) + b"junk"])
    url = f"{await monitored.console()}api/records?name=t"
    good, bad = (await view(url))["records"]
    assert good["value"]["text"] == f'{{\n  "id": {2**62}\n}}'
    assert "malformed" in bad["error"]
    assert len((await view(f"{url}&q={2**62}"))["records"]) == 1


async def test_an_owner_without_bookies_is_not_shown_as_writing(monitored):
    node, client = await monitored.bookie("b1"), await monitored.client()
    namespace = await open_namespace("/streams", client=client, create=True, replication=Replication(1, 1, 1))
    url = f"{await monitored.console()}api/streams"
    async with namespace.open_writer("a", create=True):
        await view(url, lambda data: [row["state"] for row in data["streams"]["rows"]] == ["writing"])
        await node.stop()
        await view(url, lambda data: data["streams"]["rows"][0]["state"] == "too few bookies to write")


@pytest.mark.slow
async def test_browsing_on_a_phone(monitored, writer, tmp_path):
    url = await monitored.console(interval=0.5)
    async with chromium(tmp_path / "profile") as browser:
        await browser.resize(375, 700)

        async def shows(*texts):
            await browser.shows(*texts)
            assert await browser.run("return document.querySelectorAll('main i, .value b').length") == 0
            assert await browser.run("return document.documentElement.scrollWidth") <= 375
            assert await browser.run("return document.querySelector('.value')?.offsetWidth ?? 300") >= 300

        await browser.open(f"{url}#stream?name=a")
        await shows("60", "including the open segment", "k59")
        await browser.click("Browse and search →")
        await shows("#35", '"n": 59,', "<i>: h59", "<b>Größe</b>")
        await browser.click("← Older")
        await shows("#10", "25 records after these")
        await browser.open(f"{url}#records?name=a&from=soon")
        await shows("is not a stream position")
        await browser.run("document.querySelector('[name=from]').value = ''")
        await browser.submit("[name=q]", "größe")
        await shows("3 found", "60 records searched", "#47")
        await browser.submit("[name=from]", "2024-06-01T12:30Z")
        await shows("1 found", "30 records searched")
        assert await browser.errors() == []


def test_a_small_binary_number_is_shown_as_hexadecimal():
    assert preview((7).to_bytes(4)) == {"text": "00 00 00 07", "hex": True, "cut": False, "size": 4, "integer": "7"}
