"""The console in headless Chromium."""

import pytest

from bookkeeper.namespace.opening import open_namespace
from bookkeeper.streams.ledgers import Replication
from tests.support.browser import chromium
from tests.support.monitored import TWO_COPIES
from tests.support.waiting import until

TOKEN = "t" * 16


def html(label):
    return f'"><img src=x class=injected>&amp;{label}'


@pytest.mark.slow
async def test_an_operator_signs_in_browses_and_follows_an_incident(monitored, tmp_path):
    first, second = await monitored.bookie("b1"), await monitored.bookie("<i>b2")
    client, name = await monitored.client(), "a&amp;'#?"
    async with client.create_ledger(**TWO_COPIES, custom_metadata={html("key"): html("value").encode()}) as ledger:
        await ledger.append(b"entry")
    namespace = await open_namespace(
        "/streams", client=client, create=True, replication=Replication(2, 2, 2), client_id=html("owner")
    )
    url = await monitored.console(interval=0.5, httpServerReadOnlyTokenPath=monitored.token_file(TOKEN))
    async with chromium(tmp_path / "profile") as browser:

        async def shows(*texts):
            await browser.shows(*texts)
            assert await browser.run("return document.querySelectorAll('.injected, i').length") == 0

        await browser.open(url)
        await shows("Sign in")
        await browser.submit("#token", "wrong")
        await shows("not accepted")
        await browser.submit("#token", TOKEN)
        await shows("2 of 2", "bookkeeper autorecovery", "Written 0 B")
        await browser.click("Bookies")
        await shows("<i>b2", "/default-rack", first.bookie.storage.name, "40% of 10 TB", "b1/journal")

        async with namespace.open_writer(name, create=True) as writer:
            position = await writer.append(html("payload").encode() + b"\x1b")
            await namespace.subscriptions(name).commit("billing", position)
            await browser.click("Streams")
            await shows(name, html("owner"))
            await browser.click(name)
            await shows(html("payload") + r"\u001b", html("owner"), "billing")
            await browser.click("Space")
            await shows("Sizes before replication", name, "0 B")

        await browser.click("Ledgers")
        await shows("Any health")
        await browser.submit("input[name=q]", html("value"))
        echoed = await until(lambda: browser.run("return document.querySelector('[name=q]')?.defaultValue"), pause=0.1)
        assert echoed == html("value")
        await shows("2 / 2 / 2")
        await browser.open(f"{url}#ledger?id={ledger.id}")
        await shows(html("key"), html("value"), "2 of 2 replicas")

        await second.stop()
        first.fill_disk()
        await shows("1 of 2 replicas", "unavailable")
        await browser.click("Cluster")
        await shows("Bookies down: <i>b2", "b1 read-only", "100%", "Show ledgers")
        monitored.store.down = True
        await shows("Cannot read the metadata store", "s old", "Bookies down: <i>b2")
        await browser.click("Sign out")
        await shows("Sign in")
        assert "b2" not in await browser.text()
        loaded = await browser.run("return performance.getEntriesByType('resource').map(entry => entry.name)")
        assert all(address.startswith(url) for address in loaded)
        assert await browser.errors() == []
