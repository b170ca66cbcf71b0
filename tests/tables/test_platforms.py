"""The job on an older Spark, and on Azure."""

import json
import os
import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest
from deltalake import DeltaTable

from bookkeeper.runtime.ports import free_port
from bookkeeper.spark.errors import OptionError
from bookkeeper.tables.formats.delta.table import DeltaFormat
from bookkeeper.tables.storage.files import Storage
from tests.support.tables import FORMATS, rows
from tests.support.waiting import wait_until

from .outside.downloads import node_program, python_package

OLD_SPARK, AZURITE = "3.5.10", "3.37.0"
ON_OLD_SPARK = """
import json, sys
import bookkeeper.spark
from bookkeeper.spark.errors import MissingRequirementError
from bookkeeper.tables import source
from bookkeeper.spark.launch import spark_session

source.SHARD_BYTES = 1
uri, topic, folder = sys.argv[1:]
with spark_session("old", "local[2]") as spark:
    for format in "delta", "iceberg":
        options = {"mode": "latest", "updates": "merge-on-read", "schema": "price decimal(5,2)", "minPartitions": 2}
        table = f"{folder}/{format}"
        bookkeeper.spark.to_table(spark, uri, topic, table, format=format, maxRecordsPerTrigger=20, **options)
    try:
        bookkeeper.spark.read_ledgers(spark, uri)
    except MissingRequirementError as error:
        print(json.dumps([spark.version, len(spark.sparkContext.statusTracker().getJobIdsForGroup()), str(error)]))
"""


@pytest.mark.long
def test_spark_3_5_writes_both_formats(delta, tmp_path):
    records = [(str(n % 23), None if n == 27 else {"n": n, "price": n / 4}) for n in range(30)]
    delta.send(*records)
    packages = python_package("pyspark", OLD_SPARK)
    environ = {name: value for name, value in os.environ.items() if "SPARK" not in name and "JAVA_OPT" not in name}
    environ |= {"PYTHONPATH": str(packages), "SPARK_HOME": f"{packages}/pyspark", "SPARK_LOCAL_IP": "127.0.0.1"}
    command = [sys.executable, "-c", ON_OLD_SPARK, delta.uri, delta.topic, tmp_path]
    version, jobs, refusal = json.loads(subprocess.check_output(command, env=environ))
    assert (version, jobs >= 12) == (OLD_SPARK, True)
    assert refusal.startswith(f"only the table job runs on Spark {OLD_SPARK}; use Spark's Kafka connector")
    expected = sorted((key, row["n"], row["price"]) for key, row in dict(records).items() if row)
    for name in FORMATS:
        assert rows(tmp_path / name, "decode(_key), n, price", "order by all") == expected


@contextmanager
def azurite(monkeypatch, directory):
    """Run Microsoft's emulator with the account `lake`, and yield the address of a container."""
    port, account = free_port(), {"AZURITE_ACCOUNTS": "lake:a2V5"}
    flags = f"--blobHost 127.0.0.1 --blobPort {port} --inMemoryPersistence --skipApiVersionCheck --disableTelemetry"
    command = [node_program("azurite", AZURITE, "azurite-blob"), "--silent", *flags.split()]
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "a2V5")
    monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", f"http://127.0.0.1:{port}/lake")

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(command, cwd=directory, env=os.environ | account) as server:
        try:
            wait_until(listens, "Azurite", 120)
            Storage(address := "abfss://tables@lake.dfs.core.windows.net").locate("")[0].create_dir("tables")
            yield address
        finally:
            server.kill()


@pytest.mark.long
def test_delta_on_azure_commits_by_a_conditional_put(delta, monkeypatch, tmp_path, quick_retries):
    options, commit = {"mode": "latest", "updates": "merge-on-read", "history": 0}, DeltaFormat.commit

    def overtaken(table, *arguments):
        monkeypatch.setattr(DeltaFormat, "commit", commit)
        with monkeypatch.context() as patch:
            patch.setattr(Storage, "delete", lambda *_: None)  # so that only the commit can notice
            delta.run(**options)
        commit(table, *arguments)

    with azurite(monkeypatch, tmp_path) as address:
        delta.table = f"{address}/my table"
        delta.send(*((str(n), {"n": n}) for n in range(10)), ("bad", b"?"))
        delta.run(dead_letters=f"{address}/letters", **options)
        delta.send(("0", {"n": 10}), ("1", None))
        monkeypatch.setattr(DeltaFormat, "commit", overtaken)
        assert delta.run(retry_timeout=600, **options).records == 0
        for path in (storage := Storage(delta.table)).listing("", recursive=True):
            Storage(str(tmp_path / "copy")).write(path, storage.read(path))
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "d3Jvbmc=")
        with pytest.raises(OptionError, match="check the endpoint and credentials"):
            delta.run(retry_timeout=600, **options)
    assert rows(tmp_path / "copy", "n") == [(n,) for n in range(2, 11)]
    assert len(list(tmp_path.glob("copy/data/*.parquet"))) == len(DeltaTable(tmp_path / "copy").file_uris())


@pytest.mark.parametrize(
    ("place", "remedy"),
    [("gs://bucket/table", "use --format iceberg"), ("abfss://container/table", "CONTAINER@ACCOUNT")],
)
def test_a_place_without_a_tested_conditional_put_is_refused(delta, place, remedy):
    delta.table = place
    with pytest.raises(OptionError, match=remedy):
        delta.run()
