"""What clients were told, and the rules that stored data must satisfy.

Each writer has a unique name, and its payloads follow from that name and a counter. Every client process appends its
events to one file, after the call that they describe has returned.
"""

import hashlib
import json
import zlib
from collections import Counter, defaultdict
from dataclasses import dataclass


class Violation(AssertionError):
    """Acknowledged data is lost or wrong."""


def payload(writer, number):
    label = f"{writer} {number} ".encode()
    draw = zlib.crc32(label)
    return label + hashlib.shake_128(label).digest(draw % (100_000 if draw % 199 == 0 else 600))


def identify(data):
    """The writer and the counter of a payload."""
    try:
        writer, number, _ = bytes(data).split(b" ", 2)
        if data == payload(writer.decode(), int(number)):
            return writer.decode(), int(number)
    except ValueError:
        pass
    raise Violation(f"no writer wrote {bytes(data[:60])!r}")


@dataclass
class Ledger:
    id: int
    writer: str
    confirmed: int = 0
    """Entries that were acknowledged or read."""
    length: int | None = None
    """Entries in the closed ledger, once someone has seen it closed."""
    ended: bool = False

    def check_length(self, length):
        if length < self.confirmed:
            raise Violation(f"ledger {self.id} has {length} of {self.confirmed} acknowledged entries")
        if self.length not in (None, length):
            raise Violation(f"ledger {self.id} was closed with {self.length} entries and now has {length}")
        self.length = length

    def check(self, entries):
        self.check_length(len(entries))
        for number, data in enumerate(entries):
            if data != payload(self.writer, number):
                raise Violation(f"entry {number} of ledger {self.id} is {bytes(data[:40])!r}")


def check_stream(name, acknowledged, records):
    """`acknowledged` maps (writer, counter) to a position; `records` are (position, payload) in stream order."""
    found, counts, current = {}, Counter(), None
    for position, data in records:
        writer, number = identify(data)
        if number != counts[writer]:
            raise Violation(f"stream {name} at {position}: record {number} of {writer}, expected {counts[writer]}")
        if writer != current and number:
            raise Violation(f"stream {name} at {position}: {writer} continued after a take-over")
        found[writer, number], current = position, writer
        counts[writer] += 1
    if lost := [key for key, position in acknowledged.items() if found.get(key) != position]:
        raise Violation(f"stream {name} lacks {len(lost)} of {len(acknowledged)} acknowledged records, first {lost[0]}")


class History:
    def __init__(self, path):
        self.path, self._offset = path, 0
        self.ledgers = {}
        self.streams = defaultdict(dict)
        self.acknowledged = Counter()
        """Entries and records, by (process, kind)."""
        path.touch()

    def record(self, *event):
        with self.path.open("ab", buffering=0) as file:
            file.write(json.dumps(event).encode() + b"\n")

    def update(self):
        with self.path.open("rb") as file:
            file.seek(self._offset)
            for line in file:
                if not line.endswith(b"\n"):
                    break
                self._offset += len(line)
                self._apply(json.loads(line))

    def total(self, kind):
        return sum(count for (_, each), count in self.acknowledged.items() if each == kind)

    def _apply(self, event):
        match event:
            case ["created", ledger_id, writer]:
                if ledger_id in self.ledgers:
                    raise Violation(f"ledger id {ledger_id} was issued twice")
                self.ledgers[ledger_id] = Ledger(ledger_id, writer)
            case ["confirmed", ledger_id, count]:
                ledger = self.ledgers[ledger_id]
                self.acknowledged[ledger.writer.partition("/")[0], "entries"] += max(0, count - ledger.confirmed)
                ledger.confirmed = max(ledger.confirmed, count)
                if ledger.length is not None:
                    ledger.check_length(ledger.length)
            case ["closed", ledger_id, length]:
                self.ledgers[ledger_id].check_length(length)
            case ["ended", ledger_id]:
                self.ledgers[ledger_id].ended = True
            case ["exited", process]:
                for ledger in self.ledgers.values():
                    ledger.ended |= ledger.writer.startswith(f"{process}/")
            case ["record", stream, writer, number, position]:
                self.streams[stream][writer, number] = position
                self.acknowledged[writer.partition("/")[0], "records"] += 1
            case ["violation", message]:
                raise Violation(message)
            case _:
                raise ValueError(event)
