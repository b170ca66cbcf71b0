"""Counters of the records and errors that pass through a broker."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container

from .errors import KafkaError


class Traffic:
    """Counts records and bytes by topic, and errors by API and error name."""

    def __init__(self) -> None:
        self.records_in: Counter[str] = Counter()
        self.bytes_in: Counter[str] = Counter()
        self.bytes_out: Counter[str] = Counter()
        self.errors: Counter[tuple[str, str]] = Counter()
        self.errors["Fetch", "OFFSET_OUT_OF_RANGE"] = 0  # so that an alert sees the first one as an increase
        self.cached_bytes_out = 0

    def produced(self, topic: str, records: int, size: int) -> None:
        self.records_in[topic] += records
        self.bytes_in[topic] += size

    def failed(self, api: str, error: KafkaError) -> None:
        self.errors[api, error.error_code.name] += 1

    def keep_only(self, topics: Container[str]) -> None:
        for counter in (self.records_in, self.bytes_in, self.bytes_out):
            for topic in [topic for topic in counter if topic not in topics]:
                del counter[topic]
