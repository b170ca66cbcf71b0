"""Files and history stay for as long as the owner has said, and no longer."""

import time
from pathlib import Path

import pytest
from deltalake import DeltaTable
from pyiceberg.table.statistics import StatisticsFile
from pyiceberg.types import FixedType, TimeType, UUIDType

from bookkeeper.spark.errors import OptionError
from bookkeeper.tables.formats.delta.protocol import FOREVER, seconds_of
from tests.support.tables import query

from .clock import DAY
from .outside.delta_owner import DeltaOwner
from .test_identity import store, values
from .test_owners import owned, step, version
from .test_personal_data import files_with

PEOPLE = [("1", {"n": 1, "secret": "secret-1"}), ("2", {"n": 2, "secret": "kept"})]
INTERVALS = {
    "365 days": 365 * DAY,
    " INTERVAL 2 Weeks ": 14 * DAY,
    "interval 1 day -1 hour + 30 minutes": DAY - 1800,
    "1.5 seconds 500 milliseconds 1000000 microseconds": 3,
    "0 months 1 day": DAY,
}


def delete_secret(delta):
    DeltaOwner(delta.table).rewrite(query(delta.table, "*", "where n != 1"), deleted="secret = 'secret-1'")


def run_daily(pipeline, pass_days, days, **options):
    for _ in range(days):
        pass_days(1)
        report = pipeline.run(**options)
    return report


def test_intervals_have_sparks_meaning():
    assert {text: seconds_of(text) for text in INTERVALS} == pytest.approx(INTERVALS)
    assert {seconds_of(text) for text in ("", "7", "3 fortnights", "-1 day", "1 day or so")} == {FOREVER}


@pytest.mark.parametrize("cleaner", ["job", "owner"])
def test_files_go_after_the_history_although_the_log_is_shorter(delta, clock, cleaner):
    delta.send(*PEOPLE)
    delta.run()
    owner = DeltaOwner(delta.table)
    owner.set(logRetentionDuration="2 days", checkpointInterval="1")
    owner.rewrite(query(delta.table))  # so that the deleted row is in a file of the job and in one of the owner
    delete_secret(delta)
    deletion, counts = owner.numbers()[-1], []
    for day in range(8):
        clock.pass_days(1.01)
        if cleaner == "owner":
            owner.commit()
            owner.clean_log(lambda path: clock.time_of(path) < time.time() - 2 * DAY)
        if cleaner == "job" or day > 3:
            delta.send_values({"n": 3})
            delta.run()
        counts.append(sum("_delta_log" not in path.parts for path in files_with(delta.table, "secret-1")))
        assert day < 3 or deletion < owner.numbers()[0]
    assert counts == [2] * 6 + [0] * 2
    assert len(list(owner.log.glob("_bookkeeper*"))) <= 1


@pytest.mark.parametrize("spelling", ["365 days", "INTERVAL 52 WEEKS 1 DAY"])
def test_a_long_log_is_kept_in_any_spelling(delta, pass_days, spelling):
    step(delta, ("a", {"n": 0}))
    first, owner = version(delta), DeltaOwner(delta.table)
    owner.set(logRetentionDuration=spelling, deletedFileRetentionDuration=spelling, checkpointInterval="1")
    for n in 1, 2, 3:
        step(delta, ("a", {"n": n}))
        pass_days(120)
    assert all(Path(path).exists() for path in DeltaTable(delta.table, version=first).file_uris())
    assert owner.settings()["delta.deletedFileRetentionDuration"] == f"interval {365 * DAY} seconds"
    pass_days(10)
    step(delta, ("a", {"n": 4}))
    assert (owner.numbers()[0], len(list(delta.table.glob("data/*")))) == (first + 2, 4)


def test_the_owners_deletion_leaves_every_file_of_an_idle_table(pipeline, pass_days):
    step(pipeline, *PEOPLE, erase_after=5 * DAY)
    if pipeline.format == "delta":
        owner = DeltaOwner(pipeline.table)
        owner.write_checksum(owner.set(appendOnly="false"))
        (owner.log / f"{0:020}.{2:020}.compacted.json").write_text(
            "".join((owner.log / f"{number:020}.json").read_text() for number in range(3))
        )
        delete_secret(pipeline)
    else:
        owned(pipeline).delete("n = 1")
    assert not run_daily(pipeline, pass_days, 4, mode="latest").erasure_delays
    assert (files_with(pipeline.table, "secret-1"), pipeline.rows("n")) == ([], [(2,)])
    assert not list(pipeline.table.glob("_delta_log/*compacted*"))
    before = version(pipeline)
    run_daily(pipeline, pass_days, 2, mode="latest")
    assert version(pipeline) == before


def test_tombstones_that_outlast_the_limit_are_reported_until_they_are_gone(delta, pass_days):
    delta.send(*PEOPLE)
    assert not delta.run(erase_after=10 * DAY).erasure_delays
    delete_secret(delta)
    for day in range(1, 10):
        pass_days(2)
        delays = " ".join(delta.run().erasure_delays)
        assert ("checkpoints keep values" in delays) == bool(files_with(delta.table, "secret-1")), day
    assert not delays


def test_files_that_an_earlier_release_has_missed_are_deleted_or_reported(delta, pass_days):
    step(delta, *PEOPLE, erase_after=5 * DAY)
    owner = DeltaOwner(delta.table)
    owner.rewrite(query(delta.table))
    step(delta, ("1", None))
    pass_days(40)
    owner.commit()
    owner.clean_log(lambda _: True)
    (delay,) = delta.run(mode="latest").erasure_delays
    (left,) = files_with(delta.table, "secret-1")
    assert f"has not written {left.name}," in delay
    left.unlink()
    assert not delta.run(mode="latest").erasure_delays


def test_a_protected_log_is_cleaned_all_at_once(delta, pass_days):
    step(delta, ("a", {"n": 0}))
    owner = DeltaOwner(delta.table)
    owner.commit(
        {"protocol": {"minReaderVersion": 1, "minWriterVersion": 7, "writerFeatures": ["checkpointProtection"]}}
    )
    owner.set(requireCheckpointProtectionBeforeVersion=str(version(delta) + 3), checkpointInterval="1")
    firsts = []
    for n in range(3):
        step(delta, ("a", {"n": n}))
        firsts.append(owner.numbers()[0])
        pass_days(3)
    assert firsts == [0, 0, version(delta) - 1]


@pytest.mark.parametrize("catalog", ["sql", "rest"])
def test_in_a_catalog_the_time_of_an_expired_snapshot_does_not_lead_to_a_tag(iceberg, lake, catalog):
    store(iceberg, "shop.prices", ("tea", {"n": 1}), catalog=catalog, history=DAY)
    table = lake.load_table("shop.prices")
    table.manage_snapshots().create_tag(table.current_snapshot().snapshot_id, "first").commit()
    store(iceberg, "shop.prices", ("tea", {"n": 2}), catalog=catalog, history=DAY)
    then = table.refresh().current_snapshot().timestamp_ms
    store(iceberg, "shop.prices", ("tea", {"n": 3}), catalog=catalog)
    assert (table.refresh().snapshot_as_of_timestamp(then), len(table.snapshots())) == (None, 2)


def test_tags_branches_and_statistics_expire(iceberg, pass_days):
    step(iceberg, *PEOPLE)
    (puffin := iceberg.table / "metadata/owner.stats").write_bytes(b"PFA1")
    sizes = {"file-size-in-bytes": 4, "file-footer-size-in-bytes": 4, "blob-metadata": []}
    statistics = StatisticsFile(**{"snapshot-id": version(iceberg), "statistics-path": str(puffin)}, **sizes)
    owned(iceberg).update_statistics().set_statistics(statistics).commit()
    refs = owned(iceberg).manage_snapshots().create_tag(version(iceberg), "tag", max_ref_age_ms=DAY * 1500)
    refs.create_branch(version(iceberg), "branch").commit()
    owned(iceberg).transaction().set_properties({"history.expire.max-ref-age-ms": DAY * 2500}).commit_transaction()
    step(iceberg, ("1", None))
    for names in {"tag", "branch"}, {"branch"}, set():
        run_daily(iceberg, pass_days, 1, mode="latest")
        assert (owned(iceberg).refs().keys() - {"main"}, puffin.exists()) == (names, bool(names))
    assert not files_with(iceberg.table, "secret-1")


def test_an_expired_file_outside_the_folder_is_reported(iceberg, pass_days, tmp_path):
    step(iceberg, *PEOPLE, erase_after=5 * DAY)
    owned(iceberg).transaction().set_properties({"write.data.path": f"{tmp_path}/outside"}).commit_transaction()
    owned(iceberg).delete("n = 2")
    step(iceberg, ("1", None))
    (delay,) = run_daily(iceberg, pass_days, 2, mode="latest").erasure_delays
    (left,) = files_with(tmp_path / "outside", "secret-1")
    assert left.name in delay
    left.unlink()
    assert not iceberg.run(mode="latest").erasure_delays


def test_a_new_table_has_version_2_whatever_the_catalog_prefers(iceberg, lake):
    lake.server.defaults["format-version"] = "1"
    store(iceberg, "shop.orders", ("a", {"n": 1}), catalog="rest")
    assert values(lake, "shop.orders") == [1]


@pytest.mark.parametrize("kind", [UUIDType(), TimeType(), FixedType(4)], ids=str)
def test_a_column_that_the_job_cannot_write_is_named_with_a_remedy(iceberg, kind):
    step(iceberg, ("a", {"n": 1}))
    owned(iceberg).update_schema().add_column("odd", kind).commit()
    with pytest.raises(OptionError, match=r"the column odd of .*; drop it"):
        step(iceberg, ("a", {"n": 2}))
    owned(iceberg).update_schema().delete_column("odd").commit()
    iceberg.run(mode="latest")
    assert iceberg.rows("n") == [(2,)]


@pytest.mark.long
@pytest.mark.parametrize(("mode", "log"), [("append", "1 Day"), ("latest", "72 HOURS")])
def test_a_row_that_spark_deletes_leaves_every_file(delta, sql, clock, mode, log):
    """Spark compares the two retentions only within one statement, so the log can end up the shorter."""
    delta.send(*PEOPLE)
    options = {"mode": mode, "erase_after": 8 * DAY}
    delta.run(**options)
    table, owner = sql.name(delta.table), DeltaOwner(delta.table)
    both = f"delta.logRetentionDuration = '{log}', delta.deletedFileRetentionDuration = '{log}'"
    sql(f"alter table {table} set tblproperties ({both}, delta.checkpointInterval = 2)")
    sql(f"alter table {table} set tblproperties (delta.deletedFileRetentionDuration = '2 days 24 Hours')")
    sql(f"update {table} set n = 3 where n = 2")
    sql(f"delete from {table} where secret = 'secret-1'")
    assert {path.suffix for path in files_with(delta.table, "secret-1")} == {".parquet", ".json", ".crc"}
    for day in range(1, 17):
        clock.pass_days(0.499)
        delta.run(**options)
        assert day > 6 or files_with(delta.table / "data", "secret-1"), "a file has left before the history"
    assert (files_with(delta.table, "secret-1"), delta.run(**options).erasure_delays) == ([], ())
    assert sql(f"select n from {table}")["n"].to_pylist() == [3]
    for text, seconds in INTERVALS.items():
        sql(f"alter table {table} set tblproperties (delta.setTransactionRetentionDuration = '{text}')")
        parser = "spark._jvm.org.apache.spark.sql.delta.DeltaConfigs"
        found = sql.python(f"result = {parser}.getMilliSeconds({parser}.parseCalendarInterval(text))", text=text)
        assert (found, seconds_of(owner.settings()["delta.setTransactionRetentionDuration"])) == (
            1000 * seconds,
            seconds,
        )
