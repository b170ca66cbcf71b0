"""A node's status address, with children that are simulated in this process."""

import asyncio
import os
from contextlib import AsyncExitStack, closing

import pytest

from bookkeeper.config import ServerConfiguration
from bookkeeper.node.status import Member, Status
from bookkeeper.processes.link import ChildLink, SupervisorLink
from bookkeeper.processes.supervisor import Child
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.web.messages import text
from bookkeeper.web.routes import Routes
from bookkeeper.web.server import AdminServer


@pytest.fixture
async def stack():
    async with AsyncExitStack() as held:
        yield held


async def member(stack, name, page=None):
    """Return a member that serves `page`, or never responds."""

    async def respond(_request):
        return text(page)

    link = stack.enter_context(closing(ChildLink()))
    server = AdminServer(RealRuntime(), Routes({"/metrics": respond, "/ready": respond}))
    stack.push_async_callback(server.close)
    if page is not None:
        other, loop = SupervisorLink(link.inherited), asyncio.get_running_loop()
        loop.add_reader(other.fileno(), other.accept)
        stack.callback(loop.remove_reader, other.fileno())
        stack.enter_context(other.serving(server.new_protocol))
    return Member(name, Child(name, [], os.environ, link=link, is_ready=True), "/ready")


async def get(stack, members, path, header=""):
    server = Status(RealRuntime(), ServerConfiguration(), lambda: members).server("127.0.0.1")
    stack.push_async_callback(server.close)
    await server.start("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    with closing(writer):
        writer.write(f"GET {path} HTTP/1.0\r\n{header}\r\n".encode())
        return (await reader.read()).decode().partition("\r\n\r\n")[2]


async def test_the_metrics_of_the_largest_namespace_and_of_64_bookies_are_served(stack):
    page = "".join(
        f"# TYPE {name} gauge\n" + "".join(f'{name}{{topic="{"t" * 249}",partition="{n}"}} 1\n' for n in range(20_000))
        for name in ("broker_log_start_offset", "broker_log_end_offset", "broker_group_committed_offset")
    )
    bookies = [await member(stack, f"bookie-{n}", "# TYPE full gauge\nfull 0\n") for n in range(64)]
    merged = await get(stack, [await member(stack, "broker", page), *bookies], "/metrics")
    assert (merged.count('process="broker",topic='), merged.count("\nfull{")) == (60_000, 64)
    assert 'supervised_process_up{process="broker"} 1' in merged


async def test_a_silent_process_is_reported_and_hides_no_other(stack):
    members = [await member(stack, "silent"), await member(stack, "sound", "# TYPE a gauge\na 1\n")]
    merged = await get(stack, members, "/metrics", "X-Prometheus-Scrape-Timeout-Seconds: 2.0\r\n")
    assert {'a{process="sound"} 1', 'supervised_process_up{process="silent"} 0'} <= set(merged.splitlines())


async def test_a_process_without_a_probe_is_judged_by_its_heartbeats(stack):
    members = [Member("backup", Child("backup", [], {}, is_ready=True, is_responsive=False))]
    assert await get(stack, members, "/ready") == "backup: does not respond\n"
    assert 'supervised_process_up{process="backup"} 0' in await get(stack, members, "/metrics")
