"""The contract of `ObjectStore`, for a directory and for a real S3 server, and the messages for S3's failures."""

import asyncio
import http.server
import os
import socket
import ssl
import subprocess
import sys
import threading
import traceback
import uuid
from contextlib import AsyncExitStack, contextmanager

import pytest

from bookkeeper.bucket import keys
from bookkeeper.bucket.probes import check_store
from bookkeeper.errors import BucketUnavailable, ConfigurationError, NoSuchObject, ObjectChanged
from bookkeeper.runtime.objects import directory, s3
from bookkeeper.runtime.real import RealRuntime
from tests.support.certificates import Pki
from tests.support.s3 import ACCESS_KEY, BUCKET, SECRET_KEY, TEAM, TEAM_PREFIX, client_environment, s3_server
from tests.support.waiting import until

TOKEN = "dummy-session-token"


@pytest.fixture(scope="module")
def seaweed(tmp_path_factory):
    with s3_server(tmp_path_factory.mktemp("seaweed")) as (endpoint, _):
        yield endpoint


@pytest.fixture
def configure(monkeypatch):
    """Return a function that points this process at an endpoint, with only the given credentials."""

    def apply(endpoint, **changes):
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        for name, value in (client_environment(endpoint) | changes).items():
            if value is not None:
                monkeypatch.setenv(name, value)

    return apply


@pytest.fixture
async def opened():
    async with AsyncExitStack() as stack:

        def open_store(url):
            store = RealRuntime().open_objects(url)
            stack.push_async_callback(store.close)
            return store

        yield open_store


@pytest.fixture(params=["directory", pytest.param("s3", marks=pytest.mark.slow)])
def url(request, tmp_path, configure):
    """The URL of an empty store. The same URL with a `2` at its end is another one."""
    if request.param == "s3":
        configure(request.getfixturevalue("seaweed"))
        return f"s3://{BUCKET}/{uuid.uuid4()}/a b"
    for name in ("a b", "a b2"):
        (tmp_path / name).mkdir()
    return (tmp_path / "a b").as_uri()


async def listed(store, name):
    return [each async for page in store.list(name) for each in page]


async def failures(store):
    """Return the messages with which each kind of call fails, after checking that they are safe to publish."""
    calls = [
        lambda: store.get("a"),
        lambda: store.get_range("a", 0, 1),
        lambda: store.create("a", b"1"),
        lambda: store.replace("a", b"1", '"0"'),
        lambda: store.delete("a"),
        lambda: listed(store, "d"),
    ]
    return {await failure(call()) for call in calls}


async def failure(call):
    with pytest.raises(BucketUnavailable) as raised:
        await call
    message = str(raised.value)
    assert "\n" not in message
    assert "; " in message, "a remedy follows the cause"
    logged = "".join(traceback.format_exception(raised.value))
    assert not [secret for secret in (ACCESS_KEY, SECRET_KEY, TOKEN) if secret in logged]
    return message


# --- both stores ---


async def test_writes_are_conditional(url, opened):
    store = opened(url)
    await check_store(RealRuntime(), url)
    with pytest.raises(ObjectChanged):
        await store.replace("head", b"none", '"0"')
    with pytest.raises(NoSuchObject):
        await store.get("head")

    await store.create("head", b"first")
    first = await store.get("head")
    with pytest.raises(ObjectChanged):
        await store.create("head", b"second")
    await store.replace("head", b"third", first.version)
    with pytest.raises(ObjectChanged):
        await store.replace("head", b"fourth", first.version)
    assert (await store.get("head")).data == b"third"

    for _ in range(2):
        await store.delete("head")
    with pytest.raises(NoSuchObject):
        await store.get("head")


async def test_one_of_several_concurrent_writes_wins(url, opened):
    stores = opened(url), opened(url)
    await asyncio.gather(*(listed(store, "d") for store in stores))

    async def check_race(write):
        writes = (write(stores[number % 2], b"%s %d" % (os.urandom(4), number)) for number in range(3))
        outcomes = await asyncio.gather(*writes, return_exceptions=True)
        assert sorted(type(each).__name__ for each in outcomes) == ["NoneType"] + ["ObjectChanged"] * 2
        stored = await stores[0].get("head")
        assert stored.data.endswith(b" %d" % outcomes.index(None))
        return stored.version

    version = await check_race(lambda store, data: store.create("head", data))
    await check_race(lambda store, data: store.replace("head", data, version))


async def test_a_range_ends_with_its_object(url, opened):
    store, data = opened(url), os.urandom(17 << 20)
    await store.create("d/part", data)
    with pytest.raises(ObjectChanged):  # also at a size that clients upload in several requests
        await store.create("d/part", bytes(len(data)))
    size = len(data)
    for start, end in (1, 3), (5, 5), (1 << 20, 5 << 20), (size - 2, size + 9), (size, size + 1), (size + 5, size + 9):
        assert await store.get_range("d/part", start, end) == data[start:end]
    for end in 0, 1:
        with pytest.raises(NoSuchObject):
            await store.get_range("d/other", 0, end)
    await store.delete("d/part")


async def test_a_listing_is_ordered_and_stays_within_its_prefix(url, opened, monkeypatch):
    for module in directory, s3:
        monkeypatch.setattr(module, "PAGE_OBJECTS", 4)
    store, neighbour = opened(url), opened(f"{url}2")
    uploads = [keys.Upload(ledger_id, f"{1:08x}-{2:012x}-{3:016x}") for ledger_id in (100, 9, 10, 2**62)]
    names = [key for each in uploads for key in (each.index_key, each.part_key(10), each.part_key(2))]
    for name in (*names, "ledgers2/a", "head"):
        await store.create(name, name.encode())
    await neighbour.create(uploads[0].part_key(0), b"")

    assert await listed(store, keys.LEDGERS) == [(name, len(name)) for name in sorted(names)]
    assert [each.key for each in await listed(store, keys.ledger_directory(10))] == sorted(names[6:9])
    assert await listed(store, "garbage") == []
    assert len(await listed(neighbour, keys.LEDGERS)) == 1


# --- a directory ---


async def test_a_missing_directory_is_not_an_empty_store(tmp_path, opened):
    (message,) = await failures(opened((tmp_path / "unmounted").as_uri()))
    assert "does not exist; check the URL, or mount or create it" in message
    assert not (tmp_path / "unmounted").exists()


async def test_a_deletion_also_removes_what_a_killed_writer_left(tmp_path, opened):
    (tmp_path / ".partial-left").write_bytes(b"records")
    store = opened(tmp_path.as_uri())
    await store.create("ledgers/1/a", b"records")
    await store.delete("ledgers/1/a")
    assert [path.name for path in tmp_path.rglob("*")] == ["ledgers"]


@pytest.mark.parametrize(
    "text",
    ["bucket", "gs://bucket", "s3://", "s3://host:9000/b", "file://relative", "s3://key:hunter2@b", "s3://b?k=hunter2"],
)
def test_an_unsuitable_url_is_refused_without_its_secret(text):
    with pytest.raises(ConfigurationError) as raised:
        RealRuntime().open_objects(text)
    assert "hunter2" not in str(raised.value)


# --- S3 ---


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"AWS_SECRET_ACCESS_KEY": "wrong"}, "rejects the secret key"),
        ({"AWS_ACCESS_KEY_ID": "wrong"}, "does not know the access key"),
        ({"AWS_ACCESS_KEY_ID": None, "AWS_SECRET_ACCESS_KEY": None}, "no credentials were found"),
        ({"AWS_SECRET_ACCESS_KEY": None}, "the credentials are incomplete"),
        ({"AWS_ENDPOINT_URL": "no url"}, "the endpoint is no URL"),
    ],
)
async def test_wrong_settings_are_named(seaweed, configure, opened, changes, cause):
    configure(seaweed, **changes)
    (message,) = await failures(opened(f"s3://{BUCKET}/p"))
    assert cause in message


@pytest.mark.slow
async def test_a_missing_bucket_is_not_an_empty_store(seaweed, configure, opened):
    configure(seaweed)
    store = opened("s3://missing/p")  # SeaweedFS would create it for an administrator's write
    for call in store.get("head"), store.get_range("a", 0, 1), listed(store, "ledgers"):
        assert "the bucket does not exist" in await failure(call)


@pytest.mark.slow
async def test_rights_for_a_prefix_suffice(seaweed, configure, opened):
    configure(seaweed, AWS_ACCESS_KEY_ID=TEAM, AWS_SECRET_ACCESS_KEY=TEAM)
    await check_store(RealRuntime(), f"s3://{TEAM_PREFIX}")
    assert "denies the access" in await failure(opened(f"s3://{BUCKET}/other").create("a", b""))


@contextmanager
def mock_store(respond, tls=None):
    """Yield the endpoint of a server that has every bucket, and passes all other requests to `respond`."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_HEAD(self):
            self.reply(200, "")

        def do_GET(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            respond(self)

        do_PUT = do_DELETE = do_GET  # noqa: N815

        def reply(self, status, body):
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body.encode())

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@pytest.mark.parametrize("code", ["SignatureDoesNotMatch", "SomethingNew"])
async def test_a_response_that_repeats_the_credentials_is_not_quoted(configure, opened, code):
    def respond(request):
        request.reply(403, f"<Error><Code>{code}</Code><CanonicalRequest>{request.headers}</CanonicalRequest></Error>")

    with mock_store(respond) as endpoint:
        configure(endpoint, AWS_SESSION_TOKEN=TOKEN)
        assert len(await failures(opened("s3://bucket/p"))) == 1


async def test_a_private_authority_is_trusted_once_it_is_named(tmp_path, configure, opened):
    pki = Pki(tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pki.issue("store").combined)
    with mock_store(lambda request: request.reply(404, "<Error><Code>NoSuchKey</Code></Error>"), tls) as endpoint:
        configure(endpoint)
        assert "AWS_CA_BUNDLE" in await failure(opened("s3://bucket").get("head"))
        configure(endpoint, AWS_CA_BUNDLE=str(pki.ca))
        with pytest.raises(NoSuchObject):
            await opened("s3://bucket").get("head")


async def test_a_refused_connection_names_the_endpoint_until_the_store_is_back(configure, opened, monkeypatch):
    monkeypatch.setattr(s3, "LOOKUP_PAUSE_SECONDS", 0)
    store = opened("s3://bucket/p")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        configure(f"http://user:{TOKEN}@{address}")
        assert f"the connection to http://{address} fails" in await failure(store.get("head"))

    with mock_store(lambda request: request.reply(204, "")) as endpoint:
        configure(endpoint)
        await store.delete("head")
    assert f"the connection to {endpoint} fails" in await failure(store.get("head"))


CANCELLING = """
import asyncio, sys
from bookkeeper.runtime.real import RealRuntime

async def main():
    store = RealRuntime().open_objects("s3://bucket/p")
    calls = [asyncio.ensure_future(each) for each in (store.get("a"), store.create("b", b"1"), anext(store.list("d")))]
    await asyncio.to_thread(sys.stdin.readline)
    for call in calls:
        call.cancel()
    await asyncio.wait(calls)
    assert all(call.cancelled() for call in calls)
    await store.close()

asyncio.run(main())
"""


@pytest.mark.parametrize("stage", ["lookup", "request"])
async def test_a_silent_store_delays_neither_a_cancellation_nor_the_exit(configure, monkeypatch, stage):
    """The store stays silent for longer than the test waits."""
    received, ended = threading.Event(), threading.Event()

    def stay_silent(_request):
        received.set()
        ended.wait()

    def parse_silently(request):
        stay_silent(request)
        return False

    if stage == "lookup":
        monkeypatch.setattr(http.server.BaseHTTPRequestHandler, "parse_request", parse_silently)
    program = f"from bookkeeper.runtime import aws; aws._ONE_REQUEST = aws.Config(read_timeout=600)\n{CANCELLING}"
    with mock_store(stay_silent) as endpoint:
        configure(endpoint)
        with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stderr=subprocess.PIPE) as child:
            try:
                await until(received.is_set, "a request arrives", pause=0.05)
                _, errors = await asyncio.to_thread(child.communicate, b"\n", 60)
            finally:
                child.kill()
                ended.set()
    assert (child.returncode, errors) == (0, b"")
