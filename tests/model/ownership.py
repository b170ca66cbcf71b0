"""Explores every interleaving of the real `bucket.owner.Owner` on `head` and the clusters' configurations (TI-7).

A process is a coroutine that stops at each access to the store or the bucket. Its state is the list of results that it
has received, so replaying that list restores it. A write of `head` may also fail, and take effect at any later time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cache
from types import SimpleNamespace
from typing import NamedTuple

from bookkeeper.bucket.bucket import StoredHead
from bookkeeper.bucket.head import Head
from bookkeeper.bucket.owner import Owner
from bookkeeper.errors import BucketUnavailable, NotBucketOwner
from bookkeeper.metadata.api import Versioned
from bookkeeper.metadata.cluster_state.tier_config import Ownership, Position, TierConfig, TierState

URL = "s3://model"
FAILED = "the write timed out"


class Process(NamedTuple):
    """One call of `confirm` or `claim`. It starts only once the processes in `after` have ended."""

    cluster: int
    call: str
    after: tuple[int, ...] = ()


class Value(NamedTuple):
    """The content of `head`, which is also its version, as an ETag is."""

    position: Position
    nonce: str


class State(NamedTuple):
    head: Value
    configs: tuple[Versioned[TierConfig], ...]
    results: tuple[tuple[object, ...], ...]
    """What each process has received so far."""
    late_writes: tuple[tuple[Value, Value], ...] = ()
    """The expected and the new value of each write that has timed out, and may still take effect."""
    contested: frozenset[int] = frozenset()


class _Access:
    """Suspends a process, which the explorer resumes with the result."""

    def __init__(self, *request):
        self.request = request

    def __await__(self):
        result = yield self.request
        if result is FAILED:
            raise BucketUnavailable(FAILED)
        return result


async def _stored_head():
    value = await _Access("read head")
    return StoredHead(Head("cluster", value.position, value.nonce, 0), value)


async def _constant(value):
    return value


def _start(owner_class: type[Owner], number: int, call: str):
    """Return the coroutine of a process. The roll call of bookies is left out."""
    drawn = iter(range(1000))
    owner = owner_class.__new__(owner_class)
    owner._runtime = SimpleNamespace(uuid=lambda: f"{number}.{next(drawn)}", wall_ms=lambda: 0)
    owner._config = SimpleNamespace(
        read_versioned=lambda: _Access("read config"), swap=lambda old, new: _Access("swap", old.version, new)
    )
    owner._bucket = SimpleNamespace(
        url=URL,
        instance_id="cluster",
        read_head=_stored_head,
        find_head=_stored_head,
        write_head=lambda head, old: _Access("write head", old.version, Value(head.position, head.nonce)),
    )
    owner._is_restored = lambda _: _constant(False)
    owner.contest = lambda generation: _Access("contest", generation)

    async def run():
        claims = (await _stored_head()).head.position.generation + 1 if call == "claim" else None
        return await owner._write_new_value(lambda same: same, claims=claims)

    return run()


def initial_states(clusters: int, processes: int) -> Iterator[State]:
    """Yield the states in which a cluster may have been copied: between any two steps of a write of `head`."""
    old, new = Value(Position(1, 1), "old"), Value(Position(1, 2), "new")
    settled = TierConfig(URL, TierState.ENABLED, Ownership.OWNER, old.position, old.nonce)
    writing = replace(settled, pending=new.nonce)
    for config, head, late in ((settled, old, ()), (writing, old, ((old, new),)), (writing, new, ())):
        yield State(head, (Versioned(config, 0),) * clusters, ((),) * processes, late)


def explore(
    processes: list[Process],
    check: Callable[[State, list[str | None]], None],
    *,
    timeouts: int,
    owner_class: type[Owner] = Owner,
) -> int:
    """Call `check` with every reachable state and each process's outcome, and return the number of states.

    An outcome is "owner", "not owner", "failed", or None while the process runs.
    """

    @cache
    def next_step(number: int, results: tuple[object, ...]):
        """Return a process's next request, or its outcome."""
        coroutine = _start(owner_class, number, processes[number].call)
        try:
            request = coroutine.send(None)
            for result in results:
                request = coroutine.send(result)
        except StopIteration:
            return "owner"
        except NotBucketOwner:
            return "not owner"
        except BucketUnavailable:
            return "failed"
        coroutine.close()
        return request

    todo = list(initial_states(1 + max(each.cluster for each in processes), len(processes)))
    seen = set(todo)
    while todo:
        state = todo.pop()
        steps = [next_step(number, results) for number, results in enumerate(state.results)]
        outcomes = [step if isinstance(step, str) else None for step in steps]
        check(state, outcomes)

        following = list(_late_effects(state))
        may_time_out = sum(FAILED in results for results in state.results) < timeouts
        for number, process in enumerate(processes):
            if outcomes[number] is None and all(outcomes[other] for other in process.after):
                for changed, result in _respond(state, process.cluster, steps[number], may_time_out):
                    results = _with(state.results, number, (*state.results[number], result))
                    following.append(changed._replace(results=results))
        for each in following:
            if each not in seen:
                seen.add(each)
                todo.append(each)
    return len(seen)


def _late_effects(state: State) -> Iterator[State]:
    for write in state.late_writes:
        if write[0] == state.head:
            yield state._replace(head=write[1], late_writes=())


def _respond(state: State, cluster: int, request: tuple, may_time_out: bool) -> Iterator[tuple[State, object]]:
    """Yield each possible effect of a request, with the process's result."""
    config = state.configs[cluster]
    match request:
        case ("read config",):
            yield state, config
        case ("read head",):
            yield state, state.head
        case ("swap", version, new) if version == config.version:
            yield state._replace(configs=_with(state.configs, cluster, Versioned(new, version + 1))), True
        case ("swap", _, _):
            yield state, False
        case ("contest", generation):
            yield state._replace(contested=state.contested | {generation}), None
        case ("write head", expected, new) if expected == state.head:
            yield state._replace(head=new, late_writes=()), None  # values never repeat, so no late write can succeed
            if may_time_out:
                yield state._replace(late_writes=(*state.late_writes, (expected, new))), FAILED
        case ("write head", _, _):
            yield state, None
        case _:
            raise AssertionError(request)


def _with(values: tuple, index: int, value: object) -> tuple:
    return (*values[:index], value, *values[index + 1 :])
