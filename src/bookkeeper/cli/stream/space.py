"""Prints the space of topics and streams, and what keeps it from being freed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import suppress

from ... import Namespace, Retained
from ...doctor.namespaces.holders import obstacles
from ...errors import BookKeeperError
from ...topics.usage import Usage, stream_usage
from ..output import human_bytes, one_line, print_notice

MEASURE_SECONDS = 10.0
"""The limit for commands that have another purpose, because the cost grows with the number of segments."""

SHOWN_OBSTACLES = 3
LEAST_BYTES = 1 << 20
"""Smaller amounts are not worth a notice."""


def size_text(usage: Usage) -> str:
    return ("" if usage.exact else "at least ") + human_bytes(usage.total)


def reasons_text(usage: Usage, *, live: bool = True) -> str:
    """Describe the bytes by reason, as in `2.0 MB live, 5.0 GB held by audit`."""
    labels = {"held": f"held by {one_line(' and '.join(usage.held_by))}"}
    sizes = {reason: size for reason, size in usage.by_reason.items() if size and (live or reason != "live")}
    return ", ".join(f"{human_bytes(size)} {labels.get(reason, reason)}" for reason, size in sizes.items())


def space_text(usage: Usage) -> str:
    return ": ".join(filter(None, [f"it stores {size_text(usage)} before replication", reasons_text(usage)]))


async def explain_space(measuring: Awaitable[Usage], *, retention: bool = True) -> None:
    """Print what keeps its space under a `retention` policy, or after a deletion. Errors are ignored."""
    with suppress(BookKeeperError, TimeoutError):
        usage = await asyncio.wait_for(measuring, MEASURE_SECONDS)
        expired, is_open = sum(each.expired for each in usage.streams), sum(each.open for each in usage.streams)
        if retention and expired >= LEAST_BYTES:
            print_notice(f"{human_bytes(expired)} have expired; a broker or `bookkeeper stream maintain` deletes them")
        if retention and (kept := usage.by_reason["live"] - expired - is_open) >= LEAST_BYTES:
            reason = "only whole segments expire, and their age counts from their completion"
            if not any(each.policy.retention and each.policy.retention.mode == "auto" for each in usage.streams):
                reason = "no automatic retention applies; check the stream's policy, or the topic's cleanup.policy"
            print_notice(f"{human_bytes(kept)} stay: {reason}")
        if is_open >= LEAST_BYTES:
            print_notice(f"{human_bytes(is_open)} stay in open segments until their writers complete them")
        for each in obstacles(usage)[:SHOWN_OBSTACLES]:
            if each.size >= LEAST_BYTES:
                print_notice(one_line(f"{each.what}: {each.advice}"))


async def explained(namespace: Namespace, name: str, deletion: Awaitable[Retained], *, retention: bool) -> Retained:
    """Await a deletion, and explain what stays if a bookie may be full. Routine calls are spared that cost."""
    done = await deletion
    if namespace.client.context.placement.read_only:
        await explain_space(stream_usage(namespace, name), retention=retention)
    return done
