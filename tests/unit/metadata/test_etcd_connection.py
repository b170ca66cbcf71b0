"""The calls of an etcd connection, and its end, without an etcd."""

import asyncio
import socket
import ssl
from contextlib import asynccontextmanager

import pytest

from bookkeeper.errors import ServiceUnavailable
from bookkeeper.metadata.stores.etcd.connection import Connection
from bookkeeper.metadata.stores.etcd.messages import TXN
from bookkeeper.runtime.real import RealRuntime
from tests.support.certificates import Pki
from tests.support.waiting import LONG_SECONDS, until


class Channel:
    """Stands for a gRPC channel and its streams. As in grpclib, closing it does not end a connection attempt."""

    def __init__(self, *, connected):
        self.connected, self.requests = connected, 0

    @asynccontextmanager
    async def request(self, *_, **__):
        yield self

    async def send_request(self):
        self.requests += 1
        if not self.connected:
            await asyncio.Event().wait()

    def close(self):
        pass


class EagerRuntime(RealRuntime):
    """Runs work that never waits before `spawn` returns, like `asyncio.eager_task_factory` of Python 3.12."""

    def spawn(self, work, *, name):
        future = asyncio.get_running_loop().create_future()
        with pytest.raises(StopIteration) as ended:
            work.send(None)
        future.set_result(ended.value.value)
        return future


@asynccontextmanager
async def connection_on(channel, runtime):
    connection = Connection(["etcd"], runtime, {}, LONG_SECONDS)
    connection._channel = channel
    try:
        yield connection
    finally:
        await connection.close()


async def test_a_call_succeeds_in_an_application_with_eager_tasks():
    async def respond(_stream):
        return "response"

    async with connection_on(Channel(connected=True), EagerRuntime()) as connection:
        assert await connection.stream(TXN, respond) == "response"


async def test_a_fail_over_ends_a_connecting_write_and_only_a_sent_one_may_have_been_applied():
    channel, interrupted = Channel(connected=True), asyncio.Event()

    async def fail_later(_stream):
        await interrupted.wait()
        raise ConnectionResetError

    async with connection_on(channel, RealRuntime()) as connection:
        sent = asyncio.ensure_future(connection.stream(TXN, fail_later, write=True))
        await until(lambda: channel.requests == 1)
        channel.connected = False
        connecting = asyncio.ensure_future(connection.stream(TXN, fail_later, write=True))
        await until(lambda: channel.requests == 2)
        connection._fail_over(channel, "the leader has changed")
        await until(connecting.done)
        interrupted.set()
        errors = await asyncio.gather(sent, connecting, return_exceptions=True)
    assert [(type(each), each.maybe_applied) for each in errors] == [
        (ServiceUnavailable, True),
        (ServiceUnavailable, False),
    ]


async def test_closing_does_not_wait_for_the_member_to_end_tls(tmp_path):
    pki, context = Pki(tmp_path / "pki"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    own = pki.issue("etcd")
    context.load_cert_chain(own.certificate, own.key)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(LONG_SECONDS)
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        connection = Connection([address], RealRuntime(), {"etcdCaFile": pki.ca}, LONG_SECONDS)
        accepting = asyncio.to_thread(lambda: context.wrap_socket(listener.accept()[0], server_side=True))
        silent, protocol = await asyncio.gather(accepting, connection._current().__connect__())
        with silent:
            own_socket = protocol.connection._transport.get_extra_info("socket")
            await connection.close()
            for _ in range(3):  # a loop that ends runs only a few more iterations
                await asyncio.sleep(0)
            assert own_socket.fileno() == -1
