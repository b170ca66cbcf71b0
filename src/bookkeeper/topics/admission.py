"""Decides whether records may enter a topic, for every writer (spec broker §2.8). No I/O.

A writer summarizes its batch, and turns a `Violation` into its own kind of error. To add a limit, give its setting a
row in `config_table`, and add a rule here.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import NamedTuple

from ..errors import IncorrectParameterError
from ..streams.errors import RecordTooLargeError
from ..streams.formats.keyed import may_have_timestamp
from ..streams.formats.summary import BatchSummary, summarize
from .configs import LARGEST_RECORD, number
from .topic import Topic

MAX_REMEMBERED_SIZES = 1024

Clock = tuple[int, int]
"""The earliest and the latest value that the current time can have."""


class Fault(Enum):
    SIZE = auto()
    TIMESTAMP = auto()
    RECORD = auto()


class Violation(NamedTuple):
    fault: Fault
    message: str
    """The cause and the remedy."""


class _Numbers(dict[str, int]):
    """A topic's numeric configurations, each parsed at its first use."""

    def __init__(self, topic: Topic) -> None:
        self._configs = topic.configs

    def __missing__(self, name: str) -> int:
        return self.setdefault(name, number(self._configs, name))


class Admission:
    """Applies a topic's rules for one writer. `largest` is the size limit of a stored record."""

    def __init__(self, topic: Topic, largest: int = LARGEST_RECORD) -> None:
        self.topic = topic
        self.largest = largest
        self.replaces_times = topic.configs.get("message.timestamp.type") == "LogAppendTime"
        """Whether the writer is to give all records the current time."""
        self.numbers = _Numbers(topic)
        self._rules = tuple(rule for rule in RULES if rule.check is not _keys or topic.compacts)

    def check(self, batch: BatchSummary, now: Clock) -> Violation | None:
        """Return why the batch is refused, if it is."""
        for rule in self._rules:
            if (message := rule.check(self, batch, now)) is not None:
                return Violation(rule.fault, message)
        return None

    def check_size(self, size: int) -> Violation | None:
        """Apply `max.message.bytes` alone, whichever the writer."""
        if size <= (limit := self.numbers["max.message.bytes"]):
            return None
        command = f"bookkeeper topic alter {self.topic.name} --config max.message.bytes=..."
        return Violation(
            Fault.SIZE, f"a message of {size} bytes exceeds max.message.bytes={limit}; split it, or run `{command}`"
        )


class StreamAdmission:
    """Applies a topic's rules to the encoded records of a stream writer, which checks their keys itself."""

    def __init__(self, topic: Topic, now_ms: Callable[[], int], *, keyed: bool) -> None:
        self._admission = Admission(topic)
        self._now_ms = now_ms
        self._keyed = keyed
        self._accepted_sizes: set[int] = set()
        """The sizes of single records without a timestamp that have passed. The rules see nothing else of those."""

    def admit(self, payloads: Sequence[bytes]) -> None:
        """Raise `RecordTooLargeError` or `IncorrectParameterError` unless the topic accepts all these records."""
        is_plain_record = len(payloads) == 1 and not may_have_timestamp(payloads[0])
        if is_plain_record and len(payloads[0]) in self._accepted_sizes:
            return
        now = self._now_ms()
        violation = self._admission.check(summarize(payloads, keyed=self._keyed), (now, now))
        if violation is not None:
            kind = RecordTooLargeError if violation.fault is Fault.SIZE else IncorrectParameterError
            raise kind(f"topic {self._admission.topic.name}: {violation.message}")
        if is_plain_record and len(self._accepted_sizes) < MAX_REMEMBERED_SIZES:
            self._accepted_sizes.add(len(payloads[0]))


def cannot_store_keys(stream: str) -> str:
    return (
        f"stream {stream} cannot store keys, headers or null values; convert it with `bookkeeper stream policy "
        f"{stream} --codec kv1`"
    )


def _message_size(to: Admission, batch: BatchSummary, _: Clock) -> str | None:
    return None if (found := to.check_size(batch.size)) is None else found.message


def _record_size(to: Admission, batch: BatchSummary, _: Clock) -> str | None:
    if batch.largest <= to.largest:
        return None
    return f"a record needs {batch.largest} bytes uncompressed, and the limit is {to.largest}; split it"


def _timestamps(to: Admission, batch: BatchSummary, now: Clock) -> str | None:
    if batch.times is None:
        return None
    if to.replaces_times:
        return "records cannot have their own timestamps with message.timestamp.type=LogAppendTime; omit them"
    ahead, behind = batch.times[1] - now[1], now[0] - batch.times[0]
    if ahead > to.numbers[config := "message.timestamp.after.max.ms"]:
        return f"a timestamp is {ahead} ms after the current time; check the clocks, or raise {config}"
    if behind > to.numbers[config := "message.timestamp.before.max.ms"]:
        return f"a timestamp is {behind} ms before the current time; check the clocks, or raise {config}"
    return None


def _keys(to: Admission, batch: BatchSummary, _: Clock) -> str | None:
    if batch.all_keyed:
        return None
    return f"topic {to.topic.name} is compacted: give every record a key"


class Rule(NamedTuple):
    check: Callable[[Admission, BatchSummary, Clock], str | None]
    fault: Fault


RULES: tuple[Rule, ...] = (
    Rule(_record_size, Fault.SIZE),
    Rule(_message_size, Fault.SIZE),
    Rule(_timestamps, Fault.TIMESTAMP),
    Rule(_keys, Fault.RECORD),
)
