"""The job `to_table` on real bookies and real tables. Its tasks run in this process, so no JVM is needed."""

import itertools
from contextlib import ExitStack

import pytest
from pyiceberg.catalog import load_catalog

import bookkeeper.sync
from bookkeeper.spark.session import close_idle
from bookkeeper.tables import job, runner, source
from bookkeeper.tables.formats.iceberg import catalog as iceberg_catalog
from bookkeeper.tables.storage import exchange
from bookkeeper.tables.upsert import latest
from bookkeeper.testing import EmbeddedCluster
from tests.support.tables import FORMATS, Pipeline

from .clock import Clock
from .crashes import install_fuse
from .outside.faulty_catalog import faulty_catalog
from .outside.spark_sql import spark_sql

_NUMBERS = itertools.count()


@pytest.fixture(scope="package")
def cluster():
    with EmbeddedCluster(3) as running:
        yield running
        close_idle()


@pytest.fixture(scope="package")
def uri(cluster):
    return f"distributedlog-{cluster.uri}?namespace=/streams"


@pytest.fixture(scope="package")
def namespace(uri):
    with bookkeeper.sync.open_namespace(uri, create=True) as opened:
        yield opened


@pytest.fixture(scope="module")
def sql(tmp_path_factory):
    with spark_sql(tmp_path_factory.mktemp("spark")) as running:
        yield running


@pytest.fixture
def delta(namespace, uri, tmp_path):
    """A pipeline for tests that do not depend on the table's format."""
    return Pipeline(namespace, uri, f"topic-{next(_NUMBERS)}", tmp_path / "my table")


@pytest.fixture(params=FORMATS)
def pipeline(delta, request):
    delta.format = request.param
    return delta


@pytest.fixture
def iceberg(delta):
    delta.format = "iceberg"
    return delta


@pytest.fixture
def fuse(monkeypatch):
    """A list whose one number counts down the steps of a job, which crashes after the last."""
    return install_fuse(monkeypatch)


@pytest.fixture
def clock(monkeypatch, tmp_path):
    return Clock(monkeypatch, tmp_path)


@pytest.fixture
def pass_days(clock):
    return clock.pass_days


@pytest.fixture
def lake(tmp_path, monkeypatch):
    """A SQL catalog, which jobs know as `sql`, and through its attribute `server` as the REST catalog `rest`."""
    settings = {"uri": f"sqlite:///{tmp_path}/catalog.db", "warehouse": f"file://{tmp_path}/lake"}
    with ExitStack() as stack:
        catalog = stack.enter_context(load_catalog("sql", **settings))
        catalog.server = stack.enter_context(faulty_catalog(catalog))
        every = {"sql": settings, "rest": {"uri": catalog.server.uri}}
        monkeypatch.setattr(iceberg_catalog, "load_catalog", lambda name: load_catalog(name, **every[name]))
        yield catalog


@pytest.fixture
def quick_retries(monkeypatch):
    monkeypatch.setattr(job, "FIRST_PAUSE", 0.001)
    monkeypatch.setattr(job, "LONGEST_PAUSE", 0.01)
    monkeypatch.setattr(job, "FAILED_PAUSE", 0.01)


@pytest.fixture
def shard(monkeypatch):
    """Returns a function that makes the job divide even the smallest batch, as it would a backlog on a cluster."""

    def divide(parallelism):
        monkeypatch.setattr(runner.TaskRunner, "parallelism", lambda _: parallelism)
        monkeypatch.setattr(source, "SHARD_BYTES", 1)
        monkeypatch.setattr(latest, "SEARCHED_KEYS", 4)
        monkeypatch.setattr(exchange, "INLINE_BYTES", 100)

    return divide
