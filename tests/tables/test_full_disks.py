"""The table job needs no writable bookie."""

import bookkeeper.sync
from bookkeeper.spark.session import close_idle
from bookkeeper.testing import EmbeddedCluster
from tests.support.small_disks import NOTICING, full_disks
from tests.support.tables import Pipeline


def test_the_job_advances_and_releases_its_records_on_full_disks(tmp_path):
    with EmbeddedCluster(3, settings=NOTICING) as cluster, bookkeeper.sync.connect(cluster.uri) as client:
        uri = f"distributedlog-{cluster.uri}?namespace=/streams"
        with bookkeeper.sync.open_namespace(uri, create=True) as namespace:
            pipeline = Pipeline(namespace, uri, "t", tmp_path / "table")
            pipeline.send_values({"n": 1}), pipeline.run()
            pipeline.send_values({"n": 2}), pipeline.send_values({"n": 3})
            namespace.topics.alter("t", configs={"retention.bytes": "0"})
            with full_disks(client):
                namespace.purge("t/0")
                assert pipeline.run().records == 2
                namespace.purge("t/0")
                assert (pipeline.rows("n"), namespace.count("t/0")) == ([(1,), (2,), (3,)], 0)
        close_idle()
