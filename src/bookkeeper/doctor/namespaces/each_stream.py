"""Runs several checks on every stream of a namespace, which it lists and loads only once. Reads only."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple, TypeVar

from ... import Namespace
from ...errors import BookKeeperError, MetadataError, NotFoundError, StreamMetadataError
from ...runtime.concurrency import gather_bounded
from ...streams.maintenance import STREAMS_AT_ONCE
from ...streams.stream import Stream
from ..findings import Finding
from .attempts import TIMEOUT_SECONDS, unchecked

T = TypeVar("T")

Predicate = Callable[[Stream], Awaitable[object]]


class StreamCheck(NamedTuple):
    subject: str
    prepare: Callable[[], Awaitable[Predicate | None]]
    """Returns the test for a stream with the problem, or None if no stream can have it."""
    finding: Callable[[Sequence[str]], Finding]
    """Describes the streams with the problem."""


class _Tally:
    """The progress of one check."""

    def __init__(self, check: StreamCheck) -> None:
        self.check = check
        self.holds: Predicate | None = None
        """None unless the check is running."""
        self.names: list[str] = []
        self.stream_error: Exception | None = None
        self._stopped_by: Exception | None = None

    def stop(self, error: Exception) -> None:
        self.holds = None
        self._stopped_by = self._stopped_by or error

    def findings(self) -> list[Finding]:
        """Report the streams with the problem. A single stream's error is reported only if there are none."""
        found = [self.check.finding(sorted(self.names, key=lambda name: name.split("/")))] if self.names else []
        error = self._stopped_by or (None if found else self.stream_error)
        return found if error is None else [*found, unchecked(self.check.subject, error)]


async def check_streams(namespace: Namespace, checks: Sequence[StreamCheck]) -> list[Finding]:
    """Return the findings of the checks. Their work grows with the streams, so each stream has its own time limit."""
    tallies = list(map(_Tally, checks))
    for tally in tallies:
        try:
            tally.holds = await tally.check.prepare()
        except (BookKeeperError, TimeoutError) as error:
            tally.stop(error)
    try:
        federated = namespace.context.federation is not None
        names = [] if federated else [name async for name in namespace.list(recursive=True)]
    except (BookKeeperError, TimeoutError) as error:
        for tally in _running(tallies):
            tally.stop(error)
    else:
        await gather_bounded(partial(_examine, namespace, tallies), names, STREAMS_AT_ONCE)
    return [finding for tally in tallies for finding in tally.findings()]


def _running(tallies: Sequence[_Tally]) -> list[_Tally]:
    return [each for each in tallies if each.holds is not None]


async def _examine(namespace: Namespace, tallies: Sequence[_Tally], name: str) -> None:
    if not (running := _running(tallies)):
        return
    stream = await _attempted(Stream.load(namespace.context, name), running)
    if stream is None:
        return
    for tally in running:
        has_problem = None if tally.holds is None else await _attempted(tally.holds(stream), [tally])
        if has_problem:
            tally.names.append(name)


async def _attempted(step: Awaitable[T], concerned: Sequence[_Tally]) -> T | None:
    """Return the result of a step for one stream, or None if it fails. A timeout stops the checks that it concerns."""
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            return await step
    except NotFoundError:
        pass  # the stream is gone
    except (MetadataError, StreamMetadataError) as error:
        for tally in concerned:
            tally.stream_error = tally.stream_error or error
    except BookKeeperError:
        pass  # other findings report the failure of its bookies
    except TimeoutError as error:
        for tally in concerned:
            tally.stop(error)
    return None
