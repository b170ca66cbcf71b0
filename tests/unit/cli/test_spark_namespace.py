"""The Spark commands find the same namespace as the stream commands."""

from contextlib import ExitStack

import pytest
from typer.testing import CliRunner

from bookkeeper.cli.app import app
from bookkeeper.spark.session import close_idle
from bookkeeper.streams.namespaces.address import namespace_address, parse_namespace
from bookkeeper.testing import EmbeddedCluster


@pytest.mark.parametrize(
    ("cluster", "store"),
    [
        ("zk+hierarchical://a:1,b:2/ledgers", "zk+null://a:1;b:2/x+y"),
        ("metadata-store:zk:a:1/pulsar", "zk+null://a:1/x+y"),
        ("etcd://a:1;b:2/ledgers", "etcd://a:1;b:2/ledgers"),
        ("sqlite:///meta.db?root=/other", "sqlite:///meta.db?root=%2Fother"),
        ("memory://name", "memory://name"),
    ],
)
def test_a_path_is_in_the_store_of_the_cluster(cluster, store):
    address = parse_namespace(namespace_address(cluster, "/x+y"))
    assert (address.store, address.path) == (store, "/x+y")


def test_jobs_use_the_default_namespace(tmp_path):
    with EmbeddedCluster(3) as cluster, ExitStack() as stack:
        stack.callback(close_idle)
        runner = CliRunner(env={"BOOKKEEPER_URI": cluster.uri, "BOOKKEEPER_NAMESPACE": None})
        for words in (["ingest", str(tmp_path), "a"], ["export-stream", str(tmp_path), "a"]):
            assert "there is no namespace at /streams" in runner.invoke(app, ["spark", *words]).stderr
        (tmp_path / "input").write_text("line\n")
        assert runner.invoke(app, ["stream", "append", "a", "--create", str(tmp_path / "input")]).exit_code == 0
        planned = runner.invoke(app, ["spark", "offload", str(tmp_path / "archive"), "a"])
        assert "1 segment" in planned.stdout, planned.output
