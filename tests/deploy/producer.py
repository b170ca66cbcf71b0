"""Runs `kafka_load.py` in a sandbox while a test disturbs the cluster."""

from __future__ import annotations

from tests.support.waiting import wait_until

from .sandbox import WAIT_SECONDS, Sandbox


class Load:
    """An idempotent producer and two consumer groups, which run until `verify`."""

    def __init__(self, box: Sandbox, servers: str) -> None:
        self._box = box
        self._log = box.root / "var/log/load.log"
        self._log.unlink(missing_ok=True)
        box.run(f": >/var/log/{self._log.name}")
        self._pid = box.start("load", f"python3 tests/deploy/kafka_load.py check {servers}")
        self.await_progress()

    def _reports(self) -> int:
        text = self._log.read_text()
        assert "Traceback" not in text, text
        return text.count("acknowledged ")

    def await_progress(self) -> None:
        """Wait for two reports, because the first may count acknowledgements from before this call."""
        goal = self._reports() + 2
        wait_until(lambda: self._reports() >= goal, "the broker acknowledges records", WAIT_SECONDS)

    def kill(self) -> None:
        """End the load without a check, unless it has ended."""
        self._box.attempt(f"kill -KILL {self._pid}")

    def verify(self) -> None:
        """Stop producing, and check that the topic has each acknowledged record once and in order."""
        self._box.stop(self._pid)
        assert "\nverified " in self._log.read_text(), self._log.read_text()
