"""Iceberg tables equal their PostgreSQL source after every kind of fault, as Spark SQL reads them.

A seed orders the faults and chooses their victims. WHOLE_PATH_SEED=7 sets the first seed.
"""

import os

import pytest

from tests.support.scale import scaled
from tests.tables.outside.spark_sql import spark_sql

from .cache import install
from .faults import ClusterWithClocks, Faults
from .joined import JoinedCluster
from .nodes import note, three_hosts
from .pipeline import ORDERS, running_pipeline
from .tiered import TieredCluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

FIRST_SEED = int(os.environ.get("WHOLE_PATH_SEED", 0))


async def test_the_tables_equal_the_database_after_a_power_cut(tmp_path):
    """The short form, for every run of CI."""
    await after_one_fault(tmp_path, Faults.lose_power)


async def test_the_tables_equal_the_database_after_a_slow_machine(tmp_path):
    await after_one_fault(tmp_path, Faults.slow_a_machine)


async def test_the_tables_equal_the_database_on_a_new_site(tmp_path):
    await after_one_fault(tmp_path, Faults.lose_the_site, TieredCluster)


async def after_one_fault(tmp_path, fault, kind=JoinedCluster):
    install("postgresql")
    async with three_hosts(tmp_path, kind=kind) as cluster, running_pipeline(cluster, tmp_path, 0) as pipeline:
        await pipeline.progress()
        await fault(Faults(cluster, pipeline, 0))
        await cluster.ready()
        await cluster.store_ready()
        await pipeline.progress()
        await pipeline.finish()
        with spark_sql(tmp_path) as sql:
            await pipeline.assert_exact(sql)
        cluster.check_logs()


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + scaled(1, 3)))
async def test_the_tables_equal_the_database_after_every_fault(tmp_path, seed):
    install("build-essential", "postgresql")
    async with (
        three_hosts(tmp_path, kind=ClusterWithClocks) as cluster,
        running_pipeline(cluster, tmp_path, seed, "-o", "minPartitions=1") as pipeline,  # tasks run on Spark
    ):
        faults = Faults(cluster, pipeline, seed)
        await pipeline.progress()
        for fault in faults.in_random_order():
            note(fault.__name__)
            await fault()
            note("the fault has ended")
            await cluster.ready()
            await cluster.store_ready()
            await pipeline.progress()
        await pipeline.finish()
        transfers = pipeline.transfers
        note(f"{pipeline.orders} orders, {len(transfers.committed)} commits; in doubt: {transfers.in_doubt}")
        with spark_sql(tmp_path) as sql:
            await pipeline.assert_exact(sql)
            await cluster.healthy()
            await pipeline.rebuild()  # of which only the bucket has the records from before the loss
            await pipeline.assert_exact(sql)

            await pipeline.remove_a_stored_order()
            assert "failOnDataLoss=false" in (await pipeline.run_job(ORDERS, check=False)).stdout
            await pipeline.run_job(ORDERS, failOnDataLoss=False)
            with pytest.raises(AssertionError, match="orders: the table has the keys"):
                await pipeline.assert_exact(sql)
        cluster.check_logs()
