"""What a table's owner does either works, or stops the job with a message before any harm."""

import re
import shutil
from datetime import UTC, datetime

import pytest
from deltalake import DeltaTable
from pyarrow import fs
from pyiceberg.catalog import load_catalog
from pyiceberg.transforms import IdentityTransform
from pyiceberg.types import StringType

from bookkeeper.spark.errors import JobError, OptionError
from bookkeeper.tables.formats.iceberg.folder import FolderCatalog
from tests.support.s3 import BUCKET, s3_server
from tests.support.tables import UPDATES, rows

from .outside.rest_catalog import rest_catalog


def owned(pipeline):
    return DeltaTable(pipeline.table) if pipeline.format == "delta" else FolderCatalog(pipeline.table).load_table("")


def version(pipeline):
    return owned(pipeline).version() if pipeline.format == "delta" else owned(pipeline).current_snapshot().snapshot_id


def roll_back(pipeline, target):
    if pipeline.format == "delta":
        owned(pipeline).restore(target)
    else:
        owned(pipeline).manage_snapshots().set_current_snapshot(target).commit()


def step(pipeline, *records, **options):
    pipeline.send(*records)
    return pipeline.run(mode="latest", **options)


def test_a_deletion_can_be_undone_within_the_history(pipeline):
    step(pipeline, ("a", {"n": 1}), ("b", {"n": 2}))
    before = version(pipeline)
    owned(pipeline).delete("n > 1")
    pipeline.run(mode="latest")
    roll_back(pipeline, before)
    assert pipeline.run(mode="latest", history=0).files == len(list(pipeline.table.rglob("*.parquet"))) == 1
    assert pipeline.rows("n") == [(1,), (2,)]


@pytest.mark.parametrize("mode", ["append", "latest"])
def test_a_rollback_takes_the_position_back(pipeline, mode):
    versions = []
    for n in range(3):
        pipeline.send((f"k{n}", {"n": n, f"c{n}": "new"}), ("bad", b"?"))
        pipeline.run(mode=mode, dead_letters=pipeline.letters)
        versions.append(version(pipeline))
    roll_back(pipeline, versions[0])
    assert pipeline.run(mode=mode, dead_letters=pipeline.letters, maxRecordsPerTrigger=3).records == 4
    assert (pipeline.rows("n"), rows(pipeline.letters, "_offset")) == ([(0,), (1,), (2,)], [(1,), (3,), (5,)])


def test_a_rollback_to_before_a_replaced_column_stops_the_job(iceberg):
    step(iceberg, ("a", {"n": 1}))
    before = version(iceberg)
    step(iceberg, ("b", {"n": 0.5}))
    after = version(iceberg)
    owned(iceberg).update_schema().rename_column("n", "m").commit()
    roll_back(iceberg, before)
    with pytest.raises(JobError, match="make a later snapshot current"):
        step(iceberg, ("c", {"n": 2}), history=0)
    roll_back(iceberg, after)
    iceberg.run(mode="latest")
    assert iceberg.rows("m") == [(1,), (0.5,), (2,)]


@pytest.mark.parametrize(
    ("format", "name", "value"),
    [
        ("delta", "delta.deletedFileRetentionDuration", "interval 1 hour"),
        ("iceberg", "history.expire.max-snapshot-age-ms", "3600000"),
        ("iceberg", "history.expire.min-snapshots-to-keep", "2"),
        ("iceberg", "gc.enabled", "false"),
    ],
)
def test_the_owners_retention_applies(delta, format, name, value):
    delta.format = format
    step(delta, ("a", {"n": 1}), history=0)
    before = version(delta)
    if format == "delta":
        owned(delta).alter.set_table_properties({name: value})
    else:
        owned(delta).transaction().set_properties({name: value}).commit_transaction()
    step(delta, ("a", {"n": 2}), history=0)
    roll_back(delta, before)
    assert delta.rows("n") == [(1,)]


def test_the_position_outlasts_the_jobs_folder(pipeline):
    step(pipeline, ("a", {"n": 1}), ("b", {"n": 2}), ("c", None))
    owned(pipeline).delete("n = 2")
    if pipeline.format == "iceberg":
        owned(pipeline).maintenance.expire_snapshots().older_than(datetime.now(UTC)).commit()
    shutil.rmtree(pipeline.table / "_bookkeeper")
    assert step(pipeline, ("d", {"n": 3})).records == 1
    assert pipeline.rows("n") == [(1,), (3,)]


def test_the_position_outlasts_the_delta_log(delta):
    step(delta, ("a", {"n": 1}), ("b", {"n": 2}))
    owned(delta).delete("n = 2")
    owned(delta).create_checkpoint()
    for path in sorted(delta.table.glob("_delta_log/*.json"))[:-1]:
        path.unlink()
    assert step(delta, ("d", {"n": 3})).records == 1


def test_renamed_and_dropped_columns_stay_so_at_every_depth(iceberg):
    def user(n):
        return {"email": f"e{n}", "name": f"n{n}", "homes": [{"city": f"c{n}", "street": f"s{n}", "floor": n}]}

    step(iceberg, ("a", user(1)), ("b", user(1)))
    with owned(iceberg).update_schema() as update:
        update.delete_column("email").rename_column("name", "title").rename_column("_key", "id")
        update.delete_column("homes.element.street").rename_column("homes.element.floor", "level")
    step(iceberg, ("b", user(2.5)))
    owned(iceberg).update_schema().add_column("email", StringType()).commit()
    step(iceberg, ("c", user(3)))
    assert iceberg.rows("id, email, title, homes") == [
        (key, email, f"n{n}", [{"city": f"c{n}", "level": n}])
        for key, email, n in ((b"a", None, 1), (b"b", None, 2.5), (b"c", "e3", 3))
    ]
    owned(iceberg).update_schema().delete_column("_offset").commit()
    with pytest.raises(OptionError, match="has lost or changed the column _offset"):
        iceberg.run(mode="latest")


def test_a_required_column_gets_no_null(iceberg):
    step(iceberg, ("a", {"n": 1}))
    owned(iceberg).update_schema(allow_incompatible_changes=True).update_column("n", required=True).commit()
    step(iceberg, ("a", {"n": 2}))
    with pytest.raises(JobError, match="relax the column's type or constraint"):
        step(iceberg, ("a", {}))
    assert iceberg.rows("n") == [(2,)]


def test_a_sorted_column_is_promoted_but_not_replaced(iceberg):
    step(iceberg, ("a", {"n": 1}), schema="n int")
    owned(iceberg).update_sort_order().asc("n", IdentityTransform()).commit()
    step(iceberg, ("b", {"n": 1 << 40}), schema="n bigint")
    with pytest.raises(OptionError, match="while the table is sorted"):
        step(iceberg, ("c", {"n": 0.5}))
    assert iceberg.rows("n") == [(1,), (1 << 40,)]


def test_delta_keeps_comments_and_stops_while_it_has_a_constraint(delta):
    step(delta, ("a", {"n": 1}))
    owned(delta).alter.set_column_metadata("n", {"comment": "kept"})
    owned(delta).alter.add_constraint({"whole": "n >= 1"})
    with pytest.raises(OptionError, match="the constraint whole; drop it"):
        step(delta, ("b", {"n": 0.5}))
    owned(delta).alter.drop_constraint("whole")
    delta.run(mode="latest")
    assert (delta.rows("n"), owned(delta).schema().fields[-1].metadata) == ([(1,), (0.5,)], {"comment": "kept"})


STATEMENTS = {
    "delta": [
        "alter table {table} set tblproperties ('delta.enableChangeDataFeed' = 'true')",
        "restore table {table} to version as of {previous}",
        "optimize {table} zorder by (n)",
        "vacuum {table}",
    ],
    "iceberg": [
        "alter table {table} set tblproperties ('write.delete.mode' = 'merge-on-read')",
        "call {catalog}.system.rollback_to_snapshot('{name}', {previous})",
        "alter table {table} add partition field bucket(2, n)",
        "call {catalog}.system.rewrite_position_delete_files('{name}', map('rewrite-all', 'true'))",
        "call {catalog}.system.rewrite_data_files(table => '{name}', options => map('rewrite-all', 'true'))",
        "call {catalog}.system.rewrite_manifests('{name}')",
        "call {catalog}.system.expire_snapshots('{name}', timestamp '2999-01-01 00:00:00')",
        "alter table {table} rename column `zip code` to zip",
    ],
}


@pytest.mark.long
def test_spark_reads_every_scalar_type_of_a_table_without_nested_columns(pipeline, sql):
    """Only such a table gets Iceberg's vectorized reader."""
    row = {"flag": True, "n": 1, "ratio": 0.5, "text": "a", "day": "2026-03-01", "sold": "2026-03-01T10:00:00Z"}
    pipeline.send_values(row | dict.fromkeys(("small", "medium", "large"), 1.5), {"flag": False})
    decimals = "small decimal(5,1), medium decimal(15,1), large decimal(30,1)"
    pipeline.run(portable_names=True, schema=f"day date, sold timestamp, {decimals}")
    found = sql(f"select * from {sql.name(pipeline.table)} order by _offset").to_pylist()
    assert [each["flag"] for each in found] == [True, False]
    assert [tuple(each.values()) for each in found] == pipeline.rows()


@pytest.mark.long
@pytest.mark.parametrize("updates", UPDATES)
def test_the_job_continues_after_each_statement_of_spark(pipeline, sql, updates):
    def record(key, n):
        expected[key] = n
        return str(key), {"id": key, "n": n, "land": "a b:%", "zip code": 1, "sold": "1500-03-01T10:00:00"}

    expected, options = {}, {"updates": updates, "portable_names": True, "schema": "sold timestamp"}
    step(pipeline, *(record(key, 0) for key in range(200)), partition_by="land, day(sold)", **options)
    catalog, _, name = (table := sql.name(pipeline.table)).partition(".")
    common = ["alter table {table} add column note string", "update {table} set note = 'x' where id = 150"]
    previous = None
    for n, statement in enumerate([*STATEMENTS[pipeline.format], *common, "delete from {table} where id = 199"], 1):
        sql(statement.format(table=table, catalog=catalog, name=name, previous=previous))
        if statement.startswith("delete"):
            del expected[199]
        previous = version(pipeline)
        step(pipeline, record(n, n), record(0, n))
        found = sql(f"select * from {table} where land = 'a b:%' and sold = '1500-03-01 10:00:00'").to_pylist()
        assert sorted((row["id"], row["n"]) for row in found) == list(expected.items()), statement
    assert rows(pipeline.table, "id, n", "order by id") == list(expected.items())


@pytest.mark.long
def test_delta_stops_for_column_mapping_and_a_restore_by_time_until_the_remedy(delta, sql):
    step(delta, ("a", {"n": 1}))
    table, before = sql.name(delta.table), version(delta)
    sql(f"alter table {table} set tblproperties ('delta.columnMapping.mode' = 'name')")
    with pytest.raises(OptionError, match=r"delta\.columnMapping\.mode to none"):
        step(delta, ("b", {"n": 2}))
    sql(f"alter table {table} set tblproperties ('delta.columnMapping.mode' = 'none')")
    delta.run(mode="latest")
    before, now = version(delta), datetime.now(UTC)
    step(delta, ("c", {"n": 3}))
    sql(f"restore table {table} to timestamp as of '{now}'")
    with pytest.raises(JobError, match="VERSION AS OF"):
        delta.run(mode="latest")
    sql(f"restore table {table} to version as of {before}")
    delta.run(mode="latest")
    assert sql(f"select n from {table} order by n")["n"].to_pylist() == [1, 2, 3]


@pytest.mark.long
@pytest.mark.parametrize(
    "setting",
    [
        "delta.enableRowTracking = true",
        "delta.enableInCommitTimestamps = true",
        "delta.enableTypeWidening = true",
        "delta.checkpointPolicy = 'v2'",
        "delta.minReaderVersion = 2, delta.minWriterVersion = 6",
    ],
)
def test_the_remedy_for_each_refused_delta_feature_works(delta, sql, pass_days, setting):
    step(delta, ("a", {"n": 1}))
    sql(f"alter table {sql.name(delta.table)} set tblproperties ({setting})")
    with pytest.raises(OptionError, match="does not support") as refusal:
        step(delta, ("b", {"n": 2}))
    for feature, name in re.findall(r"DROP FEATURE ([\w-]+)|property (\S+) to supported", str(refusal.value)):
        remedy = f"drop feature {feature}" if feature else f"set tblproperties ('{name}' = 'supported')"
        sql(f"alter table {sql.name(delta.table)} {remedy}")
    for _ in range(3):
        delta.run(mode="latest", erase_after=10**6)
        pass_days(3)
    assert sql(f"select n from {sql.name(delta.table)} order by n")["n"].to_pylist() == [1, 2]
    assert not (delta.table / "_delta_log" / f"{0:020}.json").exists()


@pytest.mark.long
def test_a_rest_catalog_supplies_the_storage_settings(iceberg, sql, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with s3_server(tmp_path) as (endpoint, files), rest_catalog(tmp_path, endpoint) as url:
        settings = {"uri": url, "s3.endpoint": endpoint, "client.region": "us-east-1"}  # it sends the credentials
        catalog = load_catalog("lake", **settings)
        monkeypatch.setattr("bookkeeper.tables.formats.iceberg.catalog.load_catalog", {"lake": catalog}.get)
        lake = sql.catalog(
            type="rest", **settings, **{"s3.path-style-access": "true", "io-impl": "org.apache.iceberg.aws.s3.S3FileIO"}
        )
        iceberg.table = "shop.orders"
        options = {"catalog": "lake", "dead_letters": "shop.letters", "history": 0, "updates": "merge-on-read"}
        step(iceberg, *((f"k{n}", {"n": n, "land": "no"}) for n in range(20)), ("bad", b"?"), **options)
        step(iceberg, ("k0", {"n": 0.5, "land": "no"}), portable_names=True, partition_by="land", **options)
        sql(f"delete from {lake}.shop.orders where n = 1")
        step(iceberg, ("k2", None), **options)
        assert sql(f"select * from {lake}.shop.orders order by n")["n"].to_pylist() == [0.5, *range(3, 20)]
        assert sql(f"select * from {lake}.shop.letters")["value"].to_pylist() == [b"?"]
        stored = files.get_file_info(fs.FileSelector(f"{BUCKET}/lake/shop/orders/data", recursive=True))
        assert sum(each.is_file for each in stored) == len(sql(f"select * from {lake}.shop.orders.files"))
        catalog.rename_table("shop.orders", "shop.kept")
        step(iceberg, ("k3", None), portable_names=True, **options | {"dead_letters": "shop.other"})
        assert [len(sql(f"select * from {lake}.shop.{name}")) for name in ("kept", "orders")] == [18, 18]
        catalog.close()
