"""The job uses S3, a schema registry and a catalog as those services expect."""

import io
import json
import os

import fastavro
import pyarrow.parquet as pq
import pytest

from bookkeeper.spark.errors import OptionError
from bookkeeper.streams.archive.location import Location
from bookkeeper.tables.storage.s3 import S3Folder
from tests.support.s3 import ACCESS_KEY, BUCKET, SECRET_KEY, s3_server
from tests.support.schema_registry import SchemaRegistry

from .test_identity import store, values


@pytest.fixture
def aws_profile(monkeypatch, tmp_path):
    """Returns a function that writes the AWS profile which is in use, the only source of any setting."""

    def write(endpoint, **settings):
        lines = (f"{name} = {value}\n" for name, value in {"endpoint_url": endpoint, **settings}.items())
        (tmp_path / "aws").write_text("[profile lake]\n" + "".join(lines))

    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "aws"))
    monkeypatch.setenv("AWS_PROFILE", "lake")
    return write


@pytest.mark.long
def test_delta_on_s3_needs_only_an_aws_profile(delta, aws_profile, tmp_path):
    delta.table = f"s3://{BUCKET}/table"
    with s3_server(tmp_path) as (endpoint, files):
        aws_profile(endpoint, region="eu-west-1", aws_access_key_id=ACCESS_KEY, aws_secret_access_key=SECRET_KEY)
        for n in 1, 2:
            delta.send_values({"n": n})
            assert delta.run(mode="latest", history=0).records == 1
        assert pq.read_table(f"{BUCKET}/table/data", filesystem=files)["n"].to_pylist() == [2]
        folder = S3Folder(Location.parse(delta.table))
        regions = folder.open_files()[0].region, folder.delta_options()["aws_region"]
        assert {*regions, folder.bucket.obstore_arguments()["region"]} == {"eu-west-1"}
        aws_profile(endpoint)
        with pytest.raises(OptionError, match="Unable to locate credentials; check the endpoint and credentials"):
            delta.run(mode="latest", retry_timeout=600)


def record(name, *fields):
    return {"type": "record", "name": name, "fields": [{"name": each, "type": "long"} for each in fields]}


def test_a_schema_id_is_looked_up_in_the_context_of_the_topic(delta):
    order = record("Order", "id", "quantity")
    body = io.BytesIO()
    fastavro.schemaless_writer(body, order, {"id": 4711, "quantity": 2})
    delta.send_values(b"\0\0\0\0\1" + body.getvalue())
    with SchemaRegistry() as registry:
        registry.schemas.append({"schema": json.dumps(record("Refund", "amount", "id"))})
        registry.in_other_contexts[f"{delta.topic}-value", 1] = {"schema": json.dumps(order)}
        delta.run(registry=registry.url)
    assert delta.rows("columns('^[^_]')") == [(4711, 2)]
    assert delta.rows("id") == [(4711,)]


def test_avro_bytes_have_no_length_if_they_are_the_whole_value(delta):
    delta.send_values(b"\0\0\0\0\1raw")
    with SchemaRegistry() as registry:
        registry.schemas.append({"schema": '"bytes"'})
        delta.run(registry=registry.url)
    assert delta.rows("value") == [(b"raw",)]


def test_a_table_is_created_without_the_right_to_create_namespaces(iceberg, lake):
    lake.create_namespace("shop")
    lake.server.creates_namespaces = False
    store(iceberg, "shop.orders", ("a", {"n": 1}), catalog="rest")
    assert values(lake, "shop.orders") == [1]
