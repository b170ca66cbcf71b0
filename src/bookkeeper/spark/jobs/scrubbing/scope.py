"""The scope of a scrub: all selected ledgers, a sample, or only new ones.

- A sample depends only on the seed and the ids, so a resumed scrub keeps it. By default each scrub has a new seed.
- Entries are sampled in runs of `RUN`, because adjacent entries are cheap to read. A ledger is divided into equal
  strata with one run at a random offset in each, so no long range is skipped.
- Ledger metadata has a creation time but no closing time. So `since` selects ledgers that were created since then, are
  still open, or have no creation time. `since=last` selects those not yet verified in their current form (`state`).
"""

from __future__ import annotations

import heapq
import math
import random
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from hashlib import blake2b
from typing import Any

from ....metadata.ledger_metadata import LedgerMetadata
from ....units import parse_duration
from ...errors import OptionError

RUN = 32
"""The number of consecutive entries that are sampled together."""

LAST = "last"


@dataclass(frozen=True, slots=True)
class SampleSize:
    """The size of a sample, as a fraction or a count."""

    share: float = 1.0
    number: int | None = None

    @classmethod
    def parse(cls, name: str, text: str) -> SampleSize:
        """Parse a sample size such as `5%`, `0.05` or `500`. Raises `OptionError`."""
        match = re.fullmatch(r"(\d+(?:\.\d+)?)(%?)", text.strip())
        if match is not None and not match[2] and "." not in match[1] and int(match[1]) > 0:
            return cls(number=int(match[1]))
        share = float(match[1]) / (100 if match[2] else 1) if match is not None else 0.0
        if not 0 < share <= 1:
            raise OptionError(f"{name}={text!r} must be a fraction such as 5% or 0.05, or a count such as 500")
        return cls(share)

    def of(self, total: int) -> int:
        """Return how many of `total` items to sample: at least one, if there are any."""
        return min(total, math.ceil(total * self.share) if self.number is None else self.number)


@dataclass(frozen=True, slots=True)
class ScrubScope:
    """The sampling and age options that limit a scrub."""

    ledgers: SampleSize | None = None
    entries: SampleSize | None = None
    """How many of each ledger's entries to sample. Replicas that bookies do not list as stored are always found."""
    since: str | None = None
    since_ms: int | None = None
    """The value of `since` in epoch milliseconds, or None if it is unset or `last`."""
    seed: int = 0

    @classmethod
    def parse(
        cls, sample: str | None = None, entries: str | None = None, since: str | None = None, seed: int | None = None
    ) -> ScrubScope:
        """Parse a scrub's sampling and age options. The seed is random by default. Raises `OptionError`."""
        return cls(
            None if sample is None else SampleSize.parse("sample", sample),
            None if entries is None else SampleSize.parse("sampleEntries", entries),
            since,
            None if since is None or since == LAST else _milliseconds(since),
            random.SystemRandom().getrandbits(48) if seed is None else seed,
        )

    @property
    def since_last(self) -> bool:
        return self.since == LAST

    def asked(self) -> dict[str, Any]:
        """Return the sampling and `since` options that the user gave, as a dict to save with the scrub's plan."""
        amounts = {"sample": self.ledgers, "sample_entries": self.entries}
        given = {name: amount.number or amount.share for name, amount in amounts.items() if amount is not None}
        return given | ({} if self.since is None else {"since": self.since})

    def is_new(self, metadata: LedgerMetadata) -> bool:
        """Return whether a ledger passes the `since` filter: it is recent, open or of unknown age."""
        return self.since_ms is None or not metadata.closed or metadata.ctime < 0 or metadata.ctime >= self.since_ms


EVERYTHING = ScrubScope()


def _milliseconds(text: str) -> int:
    """Convert an age such as `7d`, or an ISO 8601 time (UTC by default), to epoch milliseconds.

    Raises `OptionError`.
    """
    with suppress(ValueError):
        return max(0, round(1000 * (datetime.now(UTC).timestamp() - parse_duration(text, default_unit=None))))
    try:
        at = datetime.fromisoformat(text.strip())
    except ValueError:
        raise OptionError(
            f"since={text!r} must be last, an age such as 24h or 7d, or a time such as 2026-05-01T00:00"
        ) from None
    return round(1000 * (at if at.tzinfo else at.replace(tzinfo=UTC)).timestamp())


def sampled_ids(ids: Sequence[int], amount: SampleSize, seed: int) -> list[int]:
    """Return a uniform sample of the ids, sorted and determined by the seed."""
    key = str(seed).encode()[:64]

    def draw(ledger_id: int) -> bytes:
        return blake2b(ledger_id.to_bytes(8, "big"), key=key, digest_size=8).digest()

    return sorted(heapq.nsmallest(amount.of(len(ids)), ids, draw))


def sampled_runs(first: int, last: int, count: int, rng: random.Random) -> list[tuple[int, int]]:
    """Sample `count` of the entries `first` to `last`, and return them as sorted, disjoint ranges."""
    total = last - first + 1
    runs = -(-count // RUN)
    found = []
    for number in range(runs):
        start, stop = first + total * number // runs, first + total * (number + 1) // runs
        length = min(stop - start, count * (number + 1) // runs - count * number // runs)
        if length:
            at = rng.randint(start, stop - length)
            found.append((at, at + length - 1))
    return found


def merge_overlapping(runs: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
    """Sort ranges and merge overlapping ones. Adjacent ones stay apart, because the ensemble may change there."""
    found: list[tuple[int, int]] = []
    for start, stop in sorted(runs):
        if found and start <= found[-1][1]:
            found[-1] = (found[-1][0], max(stop, found[-1][1]))
        else:
            found.append((start, stop))
    return found
