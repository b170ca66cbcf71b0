"""Makes a librdkafka producer refresh its metadata after a broker has vanished (spec broker §6.1). No I/O.

It would otherwise wait for `socket.timeout.ms`. NOT_LEADER_OR_FOLLOWER makes it ask the broker that it used last, and
does not count as a retry. The connection then stores no further batch and is closed, so that none overtakes a refused
one, even without idempotence. Other clients gain nothing, and some would fail their records.
"""

from __future__ import annotations

import math

from .messages import Message

REFUSE_SECONDS = 1.5
CLIENT_TIMEOUT_SECONDS = 60.0


class ForcedRefresh:
    """Follows the requests of one connection."""

    def __init__(self, opened_at: float) -> None:
        self.close_at = math.inf
        self._informed_at = opened_at
        self._applies = False

    def refuses(self, api: str, body: Message, now: float, failed_over_at: float) -> bool:
        """Note a request, and return whether its batches must be refused."""
        if api == "ApiVersions":
            software = body["client_software_name"] + body["client_software_version"]
            self._applies = "rdkafka" in software or software.startswith("confluent-kafka")
        elif api == "Metadata":
            self._informed_at = now
        elif api == "Produce" and not body["acks"]:
            self._applies = False  # it could not tell what a close has lost
            return False
        elif api == "Produce" and self._applies and self._informed_at < failed_over_at > now - CLIENT_TIMEOUT_SECONDS:
            self.close_at = min(self.close_at, now + REFUSE_SECONDS)
        return self.close_at < math.inf
