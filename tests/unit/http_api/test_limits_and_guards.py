"""The HTTP API of a bookie on loopback, given invalid, oversized and cross-site requests."""

import asyncio
import gzip
import logging

import pytest
from prometheus_client.parser import text_string_to_metric_families

import bookkeeper
from bookkeeper.bookie.stats import OpStats
from bookkeeper.config import ClientConfiguration, ServerConfiguration
from bookkeeper.http_api.metrics.exposition import Exposition, Windows
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.web import server
from bookkeeper.web.messages import text
from bookkeeper.web.routes import Routes
from bookkeeper.web.security import secured_server
from tests.support.bookie import METADATA_URI
from tests.support.http import ask
from tests.support.waiting import until

from .test_api import API, served
from .test_http import talk

DELAY = f"{API}/autorecovery/lost_bookie_recovery_delay"


@pytest.fixture
async def api(tmp_path):
    settings = {"httpServerAllowedHosts": "one.test, Admin.test", "httpServerKeyStorePassword": "s3cret"}
    async with served(tmp_path, httpServerHost="127.0.0.1", **settings) as found:
        yield found


async def status(api, line, *headers, host="localhost", body=b""):
    head = "\r\n".join([f"{line} HTTP/1.1", f"Host: {host}", "Connection: close", *headers, "", ""])
    return int((await talk(api.port, head.encode() + body)).split()[1])


def samples(page):
    families = text_string_to_metric_families(page)
    return {(each.name, *sorted(each.labels.items())): each.value for family in families for each in family.samples}


async def test_api_is_off_by_default_and_neither_reveals_nor_changes_security_settings(api):
    """SEC-40, except for authentication."""
    assert not ServerConfiguration.from_mapping({}).httpServerEnabled
    path = f"{API}/config/server_config"
    before = await api.json(path)
    assert before["httpServerHost"] == "127.0.0.1"
    assert "s3cret" not in str(before)
    assert (await api.put(path, '{"httpServerHost": "0.0.0.0"}')).status == 400
    assert await api.json(path) == before
    async with api.bk.create_ledger(ensemble_size=1, write_quorum=1, ack_quorum=1, password=b"s3cret") as writer:
        for query in (
            f"metadata?ledger_id={writer.id}",
            "list?print_metadata=true",
            "list?print_metadata=true&decode_meta=true",
        ):
            shown = await api.json(f"{API}/ledger/{query}")
            assert list(shown) == [str(writer.id)]
            assert "s3cret" not in str(shown)


async def test_only_exact_routes_are_served(api, tmp_path):
    """SEC-41."""
    (tmp_path / "file").write_text("content")
    for path in ("/..%2fheartbeat", "/api/../heartbeat", "/api%2fv1/bookie/state", "/heartbeat/x", tmp_path / "file"):
        assert await status(api, f"GET {path}") == 404, path
    assert await status(api, "TRACE /heartbeat") == 405
    assert await status(api, f"GET http://127.0.0.1:{api.port}/heartbeat?x=1") == 200


async def test_request_sizes_are_limited(api):
    """SEC-42."""
    large = (1 << 20) + 1
    assert await status(api, f"PUT {DELAY}", f"Content-Length: {large}", body=bytes(large)) == 413
    for method in ("GET", "HEAD"):
        assert await status(api, f"{method} /heartbeat", "X: " + "x" * 66_000) == 431
    chunks = b"1\r\nx\r\n" * 5000 + b"0\r\n\r\n"
    assert await status(api, f"PUT {DELAY}", "Transfer-Encoding: chunked", body=chunks) == 413
    packed = gzip.compress(b'{"delay_seconds": 5}')
    headers = ("Content-Encoding: gzip", f"Content-Length: {len(packed)}")
    assert await status(api, f"PUT {DELAY}", *headers, body=packed) == 400
    for form in ("%41&" * 200, "%41&" * 250_000, "%41" * 300_000):
        assert (await api.put("/heartbeat", form)).status == 400
    assert (await api.get("/heartbeat")).status == 200


async def test_trickling_headers_do_not_extend_the_deadline():
    """SEC-42."""
    http = server.AdminServer(RealRuntime(), Routes({}))
    await http.start("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", http.port)
    try:
        writer.write(b"GET / HTTP/1.1\r\nX: ")
        for _ in range(server.IDLE_CHECKS + 1):
            writer.write(b"x")
            assert (await ask(http.port, "/")).status == 404
            http.look()
        assert (await asyncio.wait_for(reader.read(), 20)).startswith(b"HTTP/1.1 408")
    finally:
        writer.close()
        await http.close()


async def test_invalid_parameters_are_client_errors_and_change_nothing(api, caplog):
    """SEC-43."""
    ledger = await api.write()
    for value in ("1e9", "-1", "0x10", "9" * 20, str(2**63), "[1]", "", f"0_{ledger}", "%d9%a0"):
        for method, path in (("GET", "metadata"), ("GET", "read"), ("DELETE", "delete")):
            assert await status(api, f"{method} {API}/ledger/{path}?ledger_id={value}") == 400, (path, value)
    for query in ("list?print_metadata=true&page=-2", f"read?ledger_id={ledger}&start_entry_id=-1"):
        assert (await api.get(f"{API}/ledger/{query}")).status == 400
    for path in ("metadata", "read"):
        assert (await api.get(f"{API}/ledger/{path}?ledger_id=12345")).status == 404
    for body in ('{"a":' + "[" * 100_000, '{"delay_seconds": 4294967296}'):
        assert (await api.put(DELAY, body)).status == 400
    assert (await api.put(f"{API}/autorecovery/status", "enabled=yes")).status == 400
    assert (await api.put(f"{API}/autorecovery/decommission", '{"bookie_src": [1]}')).status == 400
    assert "must be a list" in (await api.put(f"{API}/autorecovery/bookie", '{"bookie_src": "b1"}')).text
    assert await api.json(f"{API}/autorecovery/status") == {"enabled": True}
    assert await api.bk.is_closed(ledger)
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


async def test_destructive_calls_are_same_origin_idempotent_and_logged(api, caplog):
    """SEC-44, except for authentication."""
    caplog.set_level(logging.INFO, "bookkeeper")
    ledger = await api.write()
    delete = f"{API}/ledger/delete?ledger_id={ledger}"
    for method in ("GET", "POST"):
        assert await status(api, f"{method} {delete}") == 404
    changes = ("bookie/gc", "bookie/state/readonly", "autorecovery/decommission")
    for line in (f"DELETE {delete}", *(f"PUT {API}/{path}" for path in changes)):
        for origin in ("http://other.test", "null"):
            assert await status(api, line, f"Origin: {origin}") == 403
    assert await api.bk.is_closed(ledger)
    for _ in range(2):
        assert await status(api, f"DELETE {delete}", "Origin: http://localhost") == 200
    assert await api.json(f"{API}/ledger/list") == {}
    logged = [text for text in caplog.messages if text.endswith("from 127.0.0.1: 200")]
    assert [f"'ledger_id': '{ledger}'" in text for text in logged] == [True, True]


async def test_browsers_must_use_a_known_host_name(api):
    """SEC-45."""
    line, browser = f"GET {API}/ledger/list", "User-Agent: Mozilla/5.0"
    for host in ("other.test:8080", "localhost.other.test", "["):
        assert await status(api, line, browser, host=host) == 403
        assert await status(api, f"PUT {API}/bookie/gc", f"Origin: http://{host}", host=host) == 403
    for host in ("localhost:8080", "127.0.0.1", "[::1]:8080", "admin.test:8080"):
        assert await status(api, line, browser, host=host) == 200
    assert await status(api, line, "User-Agent: curl/8", host="other.test") == 403  # a page can set that header
    assert await status(api, f"GET {API}/bookie/is_ready", "User-Agent: curl/8", host="other.test") == 200


@pytest.mark.parametrize(("listener", "expected"), [("127.0.0.1", 403), ("::1", 403), ("0.0.0.0", 200)])
async def test_scripts_may_use_any_host_name_unless_the_listener_is_on_loopback(listener, expected):
    async def handler(_request):
        return text("ok")

    config = ServerConfiguration(allowUnauthenticatedAccess=True)
    server = secured_server(RealRuntime(), config, listener, {"/api/x": handler})
    await server.start("127.0.0.1", 0)
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(b"GET /api/x HTTP/1.1\r\nHost: bookie-1.example\r\nConnection: close\r\n\r\n")
        assert int((await reader.read()).split()[1]) == expected
        writer.close()
    finally:
        await server.close()


async def test_clients_cannot_add_metric_series(api):
    """SEC-47."""

    async def elected():
        return "replication_auditor" in (await api.get("/metrics")).text

    await until(elected, "the auditor's metrics")
    before = samples((await api.get("/metrics")).text)
    for number in range(5):
        await api.get(f"{API}/ledger/read?ledger_id={await api.write()}")
        await api.get(f"/unknown{number}?label={number}")
    after = samples((await api.get("/metrics")).text)
    assert after.keys() == before.keys()
    assert after["bookie_WRITE_BYTES_total",] > before["bookie_WRITE_BYTES_total",]


async def test_adds_of_both_protocols_are_counted(api):
    """Gap G16."""
    for count, protocol in enumerate(("v2", "v3"), 1):
        config = ClientConfiguration.from_mapping({"protocol": protocol})
        async with (
            bookkeeper.connect(METADATA_URI, runtime=api.runtime, config=config) as client,
            client.create_ledger(ensemble_size=1, write_quorum=1, ack_quorum=1) as writer,
        ):
            await writer.append(b"x")
        found = samples((await api.get("/metrics")).text)
        assert found["bookkeeper_server_ADD_ENTRY_REQUEST_count", ("success", "true")] == count


def test_sums_keep_fractions_of_milliseconds_and_labels_are_escaped():
    """Gap G16."""
    stats, page, label = OpStats(), Exposition(Windows(lambda: 0.0, 60)), 'a"b\\c\nd'
    for _ in range(10):
        stats.ok(0.00025)
    page.latency("op", stats, {"dir": label})
    assert samples(page.page())["op_sum", ("dir", label), ("success", "true")] == pytest.approx(2.5)
