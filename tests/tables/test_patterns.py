"""The tables of a pattern advance concurrently, and fail alone."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from urllib.request import urlopen

import pytest
from pyiceberg.catalog import load_catalog

import bookkeeper.spark
from bookkeeper.errors import BookieRequestError, ZKError
from bookkeeper.runtime.ports import free_port
from bookkeeper.spark.errors import JobError
from bookkeeper.tables import job
from bookkeeper.tables.tasks import Staging
from tests.support.tables import Pipeline
from tests.support.waiting import wait_until

from .test_personal_data import files_with


class Shop:
    """Topics that one pattern selects."""

    def __init__(self, like):
        self._like, self.report = like, None

    def add(self, name, *records):
        like = self._like
        added = Pipeline(like.namespace, like.uri, f"{like.topic}.{name}", like.table / name)
        added.send(*records)
        return added

    def run(self, **options):
        like, options = self._like, {"on_progress": lambda report: setattr(self, "report", report)} | options
        names = like.uri, rf"{like.topic}\.([a-z]+)\d*", like.table / "{topic}"
        return bookkeeper.spark.to_table(None, *names, pattern=True, mode="latest", interval=0.1, **options)

    @contextmanager
    def following(self, **options):
        with ThreadPoolExecutor() as pool:
            self._job = pool.submit(self.run, follow=True, stop=(stop := threading.Event()), **options)
            try:
                yield
            finally:
                stop.set()
            self._job.result()

    def wait_for(self, pipeline, condition):
        def holds():
            assert not self._job.done(), self._job.exception()
            return self.report and (own := self.report.tables.get(pipeline.topic)) and condition(own)

        wait_until(holds, pipeline.topic)


@pytest.fixture
def shop(delta):
    return Shop(delta)


def test_a_failed_table_is_reported_and_retried_while_the_others_continue(shop, namespace, caplog):
    row, port = ("a", {"n": 1}), free_port()
    good, deleted, blocked = (shop.add(name, row) for name in ("good", "deleted", "blocked"))
    (obstacle := blocked.table / "metadata" / "version-hint.text").mkdir(parents=True)
    with shop.following(metrics=port):
        shop.wait_for(deleted, lambda own: own.records)
        namespace.topics.delete(deleted.topic)
        keyless, rival = shop.add("keyless", (None, {"n": 1})), shop.add("good2", row)
        for each, text in (blocked, "another format"), (keyless, "no key"), (rival, "share"), (deleted, deleted.topic):
            shop.wait_for(each, lambda own, text=text: text in (own.error or ""))
        good.send(("a", {"n": 2}))
        obstacle.rmdir()
        shop.wait_for(good, lambda own: own.records == 2)
        shop.wait_for(blocked, lambda own: own.records and own.error is None)
        with urlopen(f"http://127.0.0.1:{port}/metrics") as response:
            scraped = response.read().decode()
    for each, value in (good, 0.0), (blocked, 0.0), (keyless, 1.0):
        assert f'bookkeeper_table_failing{{topic="{each.topic}"}} {value}' in scraped
    assert f"topic {keyless.topic}: its table has failed" in caplog.text
    assert (good.rows("n"), blocked.rows("n")) == ([(2,)], [(1,)])


def test_an_omitted_field_that_no_topic_has_stops_the_job(shop, tmp_path):
    orders = shop.add("orders", ("a", {"n": 1}))
    shop.add("people", ("a", {"email": "secret", "phone": "secret", "n": 1}))
    with pytest.raises(JobError, match="no record has had the omitted field phnoe"):
        shop.run(omit="email, phnoe")
    assert not files_with(tmp_path, "secret")
    assert shop.run(omit="email, phone").records == 2
    assert (orders.rows("n"), files_with(tmp_path, "secret")) == ([(1,)], [])


def test_a_new_topics_table_omits_and_erases_as_the_others_do(shop, tmp_path):
    shop.add("people", ("a", {"email": "secret", "n": 1}))
    shop.run(omit="Email", erase_after=500_000)
    added = [shop.add("leads", ("a", {"email": "secret", "n": 2})), shop.add("orders", ("a", {"n": 3}))]
    reports = shop.run().tables
    assert {reports[each.topic].remembered_options for each in added} == {"--omit 'email' --erase-after 500000"}
    assert ([each.rows("n") for each in added], files_with(tmp_path, "secret")) == ([[(2,)], [(3,)]], [])


def test_a_table_that_may_be_wrong_stops_alone_and_is_accepted_alone(shop):
    changed = [shop.add(name, ("a", {"n": 1}), ('{"id":1}', {"n": 2})) for name in ("first", "second")]
    good = shop.add("good", ("a", {"n": 1}))
    with pytest.raises(JobError, match=f"--accept {changed[1].topic}/mixed-keys"):
        shop.run(accept=f"{changed[0].topic}/mixed-keys")
    assert [len(each.rows()) for each in (*changed, good)] == [2, 0, 1]


def test_a_slow_table_does_not_delay_another(shop, monkeypatch):
    def staged(task, unit):
        if task.storage.location.endswith("early"):
            wait_until(lambda: shop.report.records >= 3, "the other table")
        return stage(task, unit)

    stage = Staging.__call__
    monkeypatch.setattr(Staging, "__call__", staged)
    shop.add("early", ("a", {"n": 1})), shop.add("late", *[("a", {"n": 1})] * 3)
    assert shop.run(maxRecordsPerTrigger=1).records == 4


def test_a_job_fails_once_no_table_can_advance(shop):
    shop.add("bad", (None, {"n": 1}))
    good = shop.add("good", *(("a", {"n": n}) for n in range(3)))
    with pytest.raises(JobError, match="no key"):
        shop.run(maxRecordsPerTrigger=1)
    assert good.rows("n") == [(2,)]
    with pytest.raises(ZeroDivisionError):
        shop.run(follow=True, on_progress=lambda _: 1 / 0)
    good.send((None, {"n": 1}))
    with pytest.raises(JobError, match="no key"):
        shop.run(follow=True)


@pytest.mark.parametrize(
    ("owner", "name", "error"), [(Staging, "__call__", BookieRequestError), (job, "_matching_topics", ZKError)]
)
def test_a_long_outage_of_the_cluster_ends_the_job_beside_an_idle_table(shop, monkeypatch, caplog, owner, name, error):
    def unreachable(*_):
        raise error("unreachable")

    shop.add("idle", ("a", {"n": 1}))
    shop.run()
    shop.add("busy", ("a", {"n": 1}))
    monkeypatch.setattr(owner, name, unreachable)
    with pytest.raises((JobError, error), match="unreachable"):
        shop.run(follow=True, retry_timeout=0.2)
    assert "retrying" in caplog.text


def test_concurrent_tables_create_a_catalog_and_its_namespace_once(shop, delta, tmp_path, monkeypatch):
    def connect(name):
        return stack.enter_context(load_catalog(name, uri=f"sqlite:///{tmp_path}/lake.db", warehouse=str(tmp_path)))

    for name in "abcdef":
        shop.add(name, ("a", {"n": 1}))
    monkeypatch.setattr("bookkeeper.tables.formats.iceberg.catalog.load_catalog", connect)
    with ExitStack() as stack:
        names = delta.uri, rf"{delta.topic}\.(.)", "shop.{topic}"
        assert bookkeeper.spark.to_table(None, *names, pattern=True, format="iceberg", catalog="lake").records == 6
