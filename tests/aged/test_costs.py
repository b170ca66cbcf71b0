"""Every operation makes about the same requests on an old cluster as on a young one, unless its row says why not."""

import inspect

from bookkeeper import Namespace
from bookkeeper.broker.messages import VERSIONS
from bookkeeper.cli.reference import all_commands
from bookkeeper.spark.streaming.stream_planner import StreamPlanner

from .broker_apis import BROKER_ROWS
from .cluster import Cluster, State
from .stream_calls import NAMESPACE_ROWS, SPARK_ROWS
from .tools import COMMAND_ROWS, CONSOLE_ROWS, NOT_RUN, views

ROWS = [*BROKER_ROWS, *NAMESPACE_ROWS, *SPARK_ROWS, *COMMAND_ROWS, *CONSOLE_ROWS]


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
