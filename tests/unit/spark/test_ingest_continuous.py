"""Which failures continuous ingest retries. Spark and the runs are stubs."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

pytest.importorskip("pyspark")

from py4j.protocol import Py4JError

from bookkeeper.errors import MetadataTimeoutError, ServiceUnavailable, SessionLost, StoreTimeout, ZKError
from bookkeeper.ingest import continuous as ingest_continuous
from bookkeeper.ingest.continuous import MAX_FAILURES, ContinuousIngest
from bookkeeper.ingest.job import IngestPlan, IngestReport
from bookkeeper.spark.errors import JobError


def in_the_driver(error):
    return error


def in_a_task(error):
    kind = type(error)
    return Py4JError(f"Job aborted: PythonException: {kind.__module__}.{kind.__name__}: {error}\n\tat org.apache.spark")


def in_the_commit(error):
    wrapped = JobError(str(error))
    wrapped.__cause__ = error
    return wrapped


@pytest.fixture
def polls(monkeypatch):
    """Run an ingest whose every poll raises an error. Return the number of polls, and the error that ended it."""

    def follow(error):
        calls = []

        def store_files(*_):
            calls.append(None)
            raise error

        run = SimpleNamespace(report=IngestReport(0, 0, 0), open=id, store_files=store_files)
        run.logged, run.log_notices = set(), lambda: None
        monkeypatch.setattr(ingest_continuous, "Run", lambda *_, **__: run)
        monkeypatch.setattr(ingest_continuous, "dataframe_job", lambda job: job)
        monkeypatch.setattr(ingest_continuous, "checkpoint_of", lambda _: SimpleNamespace(locked=nullcontext))
        plan = IngestPlan("distributedlog://localhost/x", "s", "/in", checkpoint="/state")
        with pytest.raises((JobError, type(error))) as ended:
            ContinuousIngest(None, plan, 1e-6).wait(60)
        return len(calls), ended.value

    return follow


@pytest.mark.parametrize("where", [in_the_driver, in_a_task, in_the_commit])
@pytest.mark.parametrize("kind", [ServiceUnavailable, StoreTimeout, SessionLost, ZKError, MetadataTimeoutError])
def test_an_outage_is_retried(polls, where, kind):
    count, error = polls(where(kind("no answer")))
    assert count == MAX_FAILURES + 1
    assert where is in_the_driver or type(error) is JobError


@pytest.mark.parametrize("where", [in_the_driver, in_a_task, in_the_commit])
def test_a_refused_file_is_not_retried(polls, where):
    assert polls(where(JobError("a.csv, line 2: 'ServiceUnavailable' is not a number")))[0] == 1
