"""The `appends` workload: the at-least-once Spark sink loses no row (spec streams §17.6)."""

from __future__ import annotations

import pytest

from bookkeeper.errors import BookKeeperError, NotOwnerError
from bookkeeper.simulation.runner import check_seed
from bookkeeper.simulation.workloads.options import Options
from bookkeeper.spark.writing.appending import TaskAppender
from bookkeeper.streams.writer import StreamWriter
from tests.support.scale import scaled


@pytest.mark.parametrize("seed", range(scaled(1, 4)))
def test_no_row_is_lost_when_executors_crash(seed: int) -> None:
    check_seed(seed, Options("appends", fault_count=0))


@pytest.mark.parametrize("seed", range(scaled(1, 6)))
def test_no_row_is_lost_when_the_cluster_fails_too(seed: int) -> None:
    check_seed(seed, Options("appends"))


@pytest.mark.parametrize("seed", range(scaled(1, 3)))
def test_no_task_fails_in_a_calm_run(seed: int) -> None:
    """This holds although all tasks compete for the same streams."""
    check_seed(seed, Options("appends", calm=True))


def _is_done_before_it_is_acknowledged(monkeypatch: pytest.MonkeyPatch) -> None:
    async def soon(self: TaskAppender, stream: str, payloads: list[bytes], txids: None) -> None:
        writer = self._open.get(stream)
        if writer is None:
            writer = self._open[stream] = await self._begin(stream)
        for payload in payloads:
            writer.append_nowait(payload)

    async def let_go(self: TaskAppender) -> None:
        while self._open:
            await self._open.popitem()[1].abort()

    monkeypatch.setattr(TaskAppender, "_append", soon)
    monkeypatch.setattr(TaskAppender, "_close_writers", let_go)


def _waits_with_a_stream_in_hand(monkeypatch: pytest.MonkeyPatch) -> None:
    async def begin(self: TaskAppender, stream: str) -> StreamWriter:
        await self._namespace.create(stream, exist_ok=True)
        return await self._namespace.open_writer(stream, lock_timeout=self._timeout)

    monkeypatch.setattr(TaskAppender, "_begin", begin)


@pytest.mark.long
@pytest.mark.parametrize("bug", [_is_done_before_it_is_acknowledged, _waits_with_a_stream_in_hand])
def test_a_mutation_is_detected(bug: object, monkeypatch: pytest.MonkeyPatch) -> None:
    """Calm runs suffice for these."""
    bug(monkeypatch)  # type: ignore[operator]
    for seed in range(20):
        try:
            check_seed(seed, Options("appends", calm=True))
        except (AssertionError, NotOwnerError, BookKeeperError):
            return
    raise AssertionError("not found")
