"""`bookkeeper group reset` and `group delete`, with a real consumer."""

from contextlib import closing

from bookkeeper.testing import EmbeddedCluster

from .test_operations import GROUP, command, fall_behind
from .test_python_clients import confluent_consumer, poll


def test_a_group_is_reset_and_deleted_once_its_consumer_has_stopped():
    with EmbeddedCluster(brokers=1) as cluster:
        uri, reset = cluster.uri, ("group", "reset", GROUP, "--force", "--to")
        with closing(fall_behind(cluster, "orders")):
            assert "stop its consumers" in command(uri, *reset, "earliest", code=1)
            assert "stop its consumers" in command(uri, "group", "delete", GROUP, "--force", code=1)
        assert "expected earliest" in command(uri, *reset, "last:3", code=2)
        assert [row["offset"] for row in command(uri, *reset, "1h ago", "--dry-run", "--json")] == [0, 0]
        assert command(uri, "group", "info", GROUP, "--json")["lag"] == 3
        rows = command(uri, *reset, 4, "--topic", "orders", "--partition", 0, "--json")
        assert rows == [{"topic": "orders", "partition": 0, "offset": 4}]
        with closing(confluent_consumer(cluster.bootstrap_servers, GROUP)) as consumer:
            consumer.subscribe(["orders"])
            assert [message.offset() for message in poll(consumer, 1)] == [4]
        command(uri, "group", "delete", GROUP, "--force")
        assert command(uri, "group", "list", "--json") == []
