"""Headless Chromium, driven through ChromeDriver's WebDriver API."""

import asyncio
import json
import os
import subprocess
from contextlib import asynccontextmanager, suppress

from bookkeeper.runtime.ports import free_port
from tests.support.http import ask
from tests.support.programs import require
from tests.support.waiting import until

FLAGS = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--window-size=1400,1000",
]
TAB = "\ue004"
ENTER = "\ue007"


class Browser:
    def __init__(self, port):
        self.port = port
        self.session = "/session"

    async def command(self, path, method="POST", **body):
        data = json.dumps(body) if method == "POST" else None
        response = await ask(self.port, self.session + path, method, data, "application/json")
        assert response.status == 200, response.text
        return response.json["value"]

    async def run(self, script, *args):
        return await self.command("/execute/sync", script=script, args=args)

    async def open(self, url):
        await self.command("/url", url=url)

    async def resize(self, width, height):
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
        await self.command("/goog/cdp/execute", cmd="Emulation.setDeviceMetricsOverride", params=metrics)

    async def text(self):
        return await self.run("return document.body.innerText")

    async def shows(self, *texts):
        """Wait until the page shows all of these at once."""

        async def visible():
            page = await self.text()
            return all(text in page for text in texts)

        try:
            await until(visible, pause=0.1)
        except TimeoutError:
            raise AssertionError(f"{texts} not in:\n{await self.text()}") from None

    async def click(self, label):
        """Wait for a link or button. Find and click it in one step, because a refresh replaces the elements."""
        script = """const places = ":is(header, #controls, #view:not(.loading))";
            const controls = document.querySelectorAll(`${places} :is(a, button)`);
            const found = [...controls].find((each) => each.innerText == arguments[0]);
            found?.click();
            return Boolean(found);"""
        await until(lambda: self.run(script, label), f"the page has {label}", pause=0.1)

    async def submit(self, selector, text):
        """Replace the text of a field, and press Enter."""
        await self.run("const field = document.querySelector(arguments[0]); field.focus(); field.select()", selector)
        await self.command("/goog/cdp/execute", cmd="Input.insertText", params={"text": text})
        await self.press(ENTER)

    async def press(self, keys):
        strokes = [{"type": kind, "value": key} for key in keys for kind in ("keyDown", "keyUp")]
        await self.command("/actions", actions=[{"type": "key", "id": "keyboard", "actions": strokes}])

    async def point_at(self, selector):
        """Scroll to an element, and move the mouse to its left end."""
        x, y = await self.run(
            """const element = document.querySelector(arguments[0]);
            element.scrollIntoView({block: "center"});
            const box = element.getBoundingClientRect();
            return [box.left + 5, box.top + box.height / 2];""",
            selector,
        )
        await self._mouse({"type": "pointerMove", "x": int(x), "y": int(y), "duration": 0})

    async def click_here(self):
        await self._mouse({"type": "pointerDown", "button": 0}, {"type": "pointerUp", "button": 0})

    async def _mouse(self, *actions):
        await self.command("/actions", actions=[{"type": "pointer", "id": "mouse", "actions": actions}])

    async def rows(self, card):
        """Return the rows of the table in the card with this title, each with its cells by column."""
        return await self.run(
            """const card = document.querySelector(`section[data-key="${arguments[0]}"]`);
            const cells = (row) => [...row.cells].map((cell) => [cell.dataset.title, cell.innerText.trim()]);
            return [...card?.querySelectorAll("tbody tr") ?? []].map((row) => Object.fromEntries(cells(row)));""",
            card,
        )

    async def shows_rows(self, card, condition):
        """Wait until a card has rows that meet the condition, and return them."""

        async def matching():
            rows = await self.rows(card)
            return rows and condition(rows) and rows

        try:
            return await until(matching, pause=0.1)
        except TimeoutError:
            raise AssertionError(f"{card} has other rows:\n{await self.text()}") from None

    async def errors(self):
        """Script errors and violations of the content security policy."""
        entries = await self.command("/se/log", type="browser")
        return [entry for entry in entries if entry["level"] == "SEVERE" and entry["source"] != "network"]


@asynccontextmanager
async def chromium(directory):
    flags = [*FLAGS, f"--user-data-dir={directory}", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
    options = {"goog:chromeOptions": {"binary": require("chromium"), "args": flags}}
    browser = Browser(free_port())
    process = subprocess.Popen([require("chromedriver"), f"--port={browser.port}", "--silent"])

    async def ready():
        with suppress(OSError):
            return await ask(browser.port, "/status")

    try:
        await until(ready, "ChromeDriver listens", pause=0.05)
        browser.session += "/" + (await browser.command("", capabilities={"alwaysMatch": options}))["sessionId"]
        try:
            yield browser
        finally:
            await browser.command("", "DELETE")
    finally:
        process.terminate()
        await asyncio.to_thread(process.wait)
