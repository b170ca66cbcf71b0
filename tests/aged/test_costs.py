"""Every operation makes about the same requests on an old cluster as on a young one, unless its row says why not."""

import inspect
import math
from collections import Counter

import pytest

from bookkeeper import Namespace
from bookkeeper.broker.network.messages import VERSIONS
from bookkeeper.cli.reference import all_commands
from bookkeeper.spark.streaming.stream_planner import StreamPlanner
from tests.support.scale import scaled

from .broker_apis import BROKER_ROWS
from .cluster import Cluster, State, frozen_heap
from .history import STREAMS, YEAR, Age, build
from .rows import measure
from .stream_calls import NAMESPACE_ROWS, SPARK_ROWS
from .tools import COMMAND_ROWS, CONSOLE_ROWS, NOT_RUN, views

ROWS = [*BROKER_ROWS, *NAMESPACE_ROWS, *SPARK_ROWS, *COMMAND_ROWS, *CONSOLE_ROWS]

YOUNG = Age(4, 48)
"""Just old enough for its segment lists to be read in windows, which costs a few more requests than a short list."""
OLDER = Age(10, 6500)

SLACK = {"requests": 6, "bytes": 1000}
PER_DOUBLING = {"requests": 8, "bytes": 2500}
"""Searches bisect the segment list."""
READ_AHEAD_BYTES = 1 << 20
"""Merged segments have larger entries, which readers prefetch."""
MEMBER_BYTES_PER_DAY = 100
"""The records of merged segments have a table of their members, and an old stream's windows hold more of them."""
SEGMENT_BYTES = 1000
"""The most metadata that an operation may read per declared request."""


def built(age, directories):
    """Yield an age, its state, and the number of segments by stream."""
    state = build(age, directories.mktemp("archive"))
    with Cluster(state) as cluster:
        infos = {name: cluster.run(cluster.ns.info(name)) for name in STREAMS}
    counts = {name: len(info.segments) + len(info.offloaded) for name, info in infos.items()}
    with frozen_heap():
        yield age, state, counts | {"": sum(counts.values())}


@pytest.fixture(scope="module")
def young(tmp_path_factory):
    return build(YOUNG, tmp_path_factory.mktemp("archive"))


@pytest.fixture(scope="module")
def after_days(tmp_path_factory):
    yield from built(OLDER, tmp_path_factory)


@pytest.fixture(scope="module")
def after_a_year(tmp_path_factory):
    yield from built(scaled(OLDER, YEAR), tmp_path_factory)


def check(row, stream, young, age, old, segments):
    before, after = measure(row, stream, young), measure(row, stream, old)
    doublings = math.log2(age.days / YOUNG.days)
    limits = Counter({kind: before[kind] + SLACK[kind] + PER_DOUBLING[kind] * doublings for kind in SLACK})
    limits["entry_bytes"] = before["entry_bytes"] + READ_AHEAD_BYTES
    limits["bytes"] += MEMBER_BYTES_PER_DAY * age.days
    if grows := row.growth_on(stream):
        requests = grows.per_segment * segments[grows.of or stream]
        limits.update(requests=requests, bytes=requests * SEGMENT_BYTES, entry_bytes=grows.reads_records and math.inf)
    exceeded = {kind: (before[kind], after[kind]) for kind in limits if after[kind] > limits[kind]}
    assert not exceeded, "the cost grows with history; read a window of the segment list, or declare `Grows`"


def cases(streams_of):
    return [
        pytest.param(row, stream, id=" ".join(filter(None, (row.operation, row.case, stream))))
        for row in ROWS
        for stream in streams_of(row)
    ]


@pytest.mark.parametrize(("row", "stream"), cases(lambda row: row.streams[:1]))
def test_cost_after_days(row, stream, young, after_days):
    check(row, stream, young, *after_days)


@pytest.mark.long
@pytest.mark.parametrize(("row", "stream"), cases(lambda row: row.streams))
def test_cost_after_a_year(row, stream, young, after_a_year):
    check(row, stream, young, *after_a_year)


def test_every_operation_has_a_row():
    def methods(kind):
        public = inspect.getmembers(kind, inspect.isfunction)
        return {f"{kind.__name__}.{name}" for name, _ in public if not name.startswith("_")}

    with Cluster(State()) as cluster:
        pages = {f"Console.{name}" for name in views(cluster.runtime)[1]}
    commands = {f"bookkeeper {path}" for path, each in all_commands().items() if not hasattr(each, "commands")}
    apis = {f"Kafka.{name}" for name in VERSIONS}
    operations = (
        {"Broker.start", "Console.start"} | apis | methods(Namespace) | methods(StreamPlanner) | pages | commands
    )
    exempt = {f"bookkeeper {path}" for paths in NOT_RUN.values() for path in paths.split(", ")}
    measured = {row.operation for row in ROWS}
    assert not measured & exempt
    assert measured | exempt == operations
