"""Storage addresses, and jobs under Spark Connect."""

import pytest

pytest.importorskip("pyspark")

import bookkeeper.spark
from bookkeeper.spark.errors import JobError
from bookkeeper.streams.archive.location import Location, LocationError


@pytest.mark.parametrize(
    ("address", "joined", "hadoop"),
    [
        ("/a%20b?c=d", "/a%20b?c=d/x", "file:///a%20b?c=d"),
        ("/a://b", "/a:/b/x", "file:///a:/b"),
        ("FILE:/a%20b", "file:///a%20b/x", "file:///a b"),
        ("s3a://bucket/a/?region=r", "s3a://bucket/a/x?region=r", "s3a://bucket/a/"),
        ("hdfs://node:8020/a", "hdfs://node:8020/a/x", "hdfs://node:8020/a"),
        ("hdfs:/a", "hdfs:///a/x", "hdfs:///a"),
    ],
)
def test_forms(address, joined, hadoop):
    location = Location.parse(address)
    assert (str(location.join("x")), location.hadoop) == (joined, hadoop)
    assert Location.parse(str(location)) == location


@pytest.mark.parametrize("address", ["", "dbfs:/mnt", "ftp://host/a", "file:a", "file://data/a", "s3:/bucket", "s3:b"])
def test_refused_addresses(address):
    with pytest.raises(LocationError, match="location"):
        Location.parse(address)


def test_the_address_wins_over_bucket_settings_and_these_over_the_rest():
    settings = {"fs.s3a.endpoint": "all", "fs.s3a.bucket.b.endpoint": "http://own:1/", "fs.s3a.secret.key": "secret"}
    addresses = ("s3://a", "s3://b?region=r", "s3://b?endpoint_override=x")
    assert [Location.parse(each, settings.get).query for each in addresses] == [
        "endpoint_override=all&scheme=https&region=us-east-1",
        "endpoint_override=own:1&scheme=http&region=r",
        "endpoint_override=x",
    ]


@pytest.mark.parametrize(
    ("endpoint", "region"),
    [
        ("s3.us-gov-west-1.amazonaws.com", "us-gov-west-1"),
        ("s3-us-gov-east-1.amazonaws.com", "us-gov-east-1"),
        ("https://s3.cn-north-1.amazonaws.com.cn/", "cn-north-1"),
        ("s3-fips.dualstack.ca-central-1.amazonaws.com:443", "ca-central-1"),
        ("bucket.vpce-0a-b.s3.eu-west-1.vpce.amazonaws.com", "eu-west-1"),
        ("storage.eu-west-1.example.com", "us-east-1"),
    ],
)
def test_the_region_follows_the_endpoint(endpoint, region):
    settings = {"fs.s3a.endpoint": endpoint}
    assert Location.parse("s3a://b/p", settings.get).query.endswith(f"&region={region}")
    assert Location.parse("s3a://b/p", (settings | {"fs.s3a.endpoint.region": "r"}).get).query.endswith("&region=r")


JOBS = {
    "export": {"ledgers": "all", "output": "out"},
    "mend": {"found": None},
    "offload": {"archive": "out", "stream": "s", "apply": True},
    "rebuild": {"ledgers": "1-2", "bookies": 1},
    "rereplicate": {"lost": ["b:1"]},
    "scrub": {"state": "state"},
    "usage": {},
}


@pytest.mark.parametrize("job", JOBS)
def test_spark_connect_is_refused_before_any_change(job, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    session = type("SparkSession", (), {"__module__": "pyspark.sql.connect.session"})()
    with pytest.raises(JobError, match="Spark Connect"):
        getattr(bookkeeper.spark, job)(session, "memory://unused", **JOBS[job])
    assert not list(tmp_path.iterdir())
