"""`bookkeeper console` and `localbookie --console` as processes."""

import asyncio
import socket
import sys
from contextlib import ExitStack, asynccontextmanager, suppress

import pytest

from bookkeeper.console.service import ConsoleOptions
from tests.support.browser import chromium
from tests.support.monitored import fetch, view


@asynccontextmanager
async def command(*arguments):
    """Yield the console's URL."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "bookkeeper", *arguments, stdout=asyncio.subprocess.PIPE
    )
    try:
        while not (line := await process.stdout.readline()).startswith(b"console="):
            assert line, "the command ended"
        yield line.decode().strip().removeprefix("console=")
    finally:
        process.terminate()
        await process.communicate()
    assert process.returncode == 0


@pytest.mark.slow
async def test_both_commands_show_a_local_cluster_that_requires_tls(tmp_path):
    conf = tmp_path / "b1" / "bk_server.conf"
    async with (
        command("localbookie", "1", "--dir", tmp_path, "--tls", "--console") as embedded,
        command("console", "--conf", conf, "--port", "0") as standalone,
    ):
        for url in (embedded, standalone):
            assert url.startswith("http://127.0.0.1:")
            assert "<title>BookKeeper" in (await fetch(url)).text
            await view(f"{url}api/bookies", lambda data: data["bookies"][0]["disks"] and data["bookies"][0]["space"])
    assert "httpServerEnabled" not in conf.read_text()


@pytest.mark.long
async def test_a_new_local_cluster_needs_nothing_and_its_page_survives_a_restart(tmp_path):
    start = "localbookie", "3", "--dir", tmp_path / "cluster", "--autorecovery", "--console"
    async with chromium(tmp_path / "profile") as browser:
        with ExitStack() as held:
            with suppress(OSError):  # or another program has it
                held.enter_context(socket.create_server(("127.0.0.1", ConsoleOptions().port)))
            async with command(*start) as url:
                await browser.open(url)
                await browser.shows("Healthy", "Nothing needs to be done.", "rotating backups")
                assert await browser.run("return document.querySelectorAll('.finding b').length") == 0
        await browser.shows("Offline", "Showing data from")
        assert "Nothing needs to be done" not in await browser.text()
        async with command(*start) as again:
            assert again == url
            await browser.shows("none down", "3 of 3")
