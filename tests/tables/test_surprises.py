"""The job survives overwritten commits, and every error that is not its own verdict."""

from functools import partial

import pytest
from deltalake import DeltaTable

from bookkeeper.spark.errors import JobError, OptionError
from bookkeeper.tables import pipeline as pipelines
from bookkeeper.tables.failures import RegistryRefusalError
from bookkeeper.tables.formats.delta.table import DeltaFormat
from bookkeeper.tables.serde.registry import Registry
from bookkeeper.tables.storage.files import Storage
from bookkeeper.tables.tasks import Staging, Writing
from tests.support.schema_registry import SchemaRegistry
from tests.support.tables import UPDATES, rows

from .outside.delta_owner import DeltaOwner
from .outside.faulty_catalog import LOST_RESPONSE
from .test_identity import values
from .test_owners import step

pytestmark = pytest.mark.usefixtures("quick_retries")

KEYS = [(str(n), {"n": 0}) for n in range(9)]


def overwrite(folder, back=0):
    owner = DeltaOwner(folder)
    owner.commit(number=owner.numbers()[-1 - back])


def updated(delta):
    return rows(delta.table, "count(*), count(distinct _key), sum(n)", "")[0]


def fail_once(monkeypatch, owner, name, error):
    original = getattr(owner, name)

    def fail(*_, **__):
        monkeypatch.setattr(owner, name, original)
        raise error

    monkeypatch.setattr(owner, name, fail)


@pytest.mark.parametrize("updates", UPDATES)
def test_an_overwritten_last_commit_is_repeated(delta, namespace, updates):
    def overwrite_and_send():
        assert namespace.lag(f"{delta.topic}/0", "job") == 1, "the lost record is still held"
        overwrite(delta.table)
        delta.send(("1", {"n": 10}))

    delta.send(*KEYS)
    delta.follow(
        partial(delta.send, ("0", {"n": 1})), overwrite_and_send, mode="latest", updates=updates, sourceId="job"
    )
    assert (updated(delta), namespace.lag(f"{delta.topic}/0", "job")) == ((9, 9, 11), 0)


@pytest.mark.parametrize("updates", UPDATES)
@pytest.mark.parametrize("following", [False, True])
def test_a_commit_that_is_overwritten_after_the_next_is_repeated(delta, monkeypatch, caplog, updates, following):
    monkeypatch.setattr(pipelines, "COMMIT_CHECK_SECONDS", 0)
    monkeypatch.setattr("bookkeeper.tables.cleaning.PAUSE_SECONDS", 0)
    sends = [partial(delta.send, (key, value)) for key, value in (("0", {"n": 1, "new": 1}), ("1", {"n": 10}))]
    delta.send(*KEYS)
    lose = partial(overwrite, delta.table, 1)
    delta.follow(*sends, *[lose] * following, mode="latest", updates=updates)
    if not following:
        lose()
        delta.run(mode="latest", retry_timeout=600)
    assert (updated(delta), rows(delta.table, "sum(new)", "")) == ((9, 9, 11), [(1,)])
    assert "has overwritten a commit" in caplog.text


def test_the_commit_that_has_enabled_deletion_vectors_may_be_lost(delta):
    for records in KEYS, [("0", {"n": 1})]:
        step(delta, *records, updates="merge-on-read")
    DeltaOwner(delta.table).commit(number=1)
    delta.run(mode="latest", retry_timeout=600)
    assert updated(delta) == (9, 9, 1)


def test_a_lost_commit_under_the_owners_change_stops_the_job_until_a_restore(delta):
    for records in KEYS, [("a", {"n": 1})], [("b", {"n": 10})]:
        step(delta, *records)
    overwrite(delta.table, 1)
    lost = DeltaTable(delta.table).version() - 1
    DeltaTable(delta.table).delete("n = 10")
    with pytest.raises(JobError, match=f"VERSION AS OF {lost}, and repeat"):
        delta.run(mode="latest", retry_timeout=600)
    DeltaOwner(delta.table).restore(lost)
    delta.run(mode="latest")
    assert updated(delta) == (11, 11, 11)


@pytest.mark.parametrize("deletes", [False, True])
def test_an_overwritten_commit_that_a_checkpoint_has_is_not_repeated(delta, deletes):
    for n in 1, 2:
        delta.send_values({"n": n})
        delta.run()
    DeltaTable(delta.table).create_checkpoint()
    owner = DeltaOwner(delta.table)
    number = owner.numbers()[-1]
    (first,) = (each["add"] for each in owner.actions(number - 1) if "add" in each)
    deletion = {"remove": {"path": first["path"], "dataChange": True, "deletionTimestamp": first["modificationTime"]}}
    owner.commit(*[deletion] * deletes, number=number)
    delta.send_values({"n": 3})
    if deletes:
        for _ in range(2):
            with pytest.raises(JobError, match=f"the statement has no effect.* --accept lost-commit:{number}"):
                delta.run()
    delta.run(accept=["lost-commit"] * deletes)
    delta.send_values({"n": 4})
    delta.run()
    assert delta.rows("n") == [(1,), (2,), (3,), (4,)]


def test_a_statement_before_an_overwritten_commit_is_not_taken_for_lost(delta):
    step(delta, ("a", {"n": 1}))
    DeltaOwner(delta.table).set(appendOnly="false")
    step(delta, ("a", {"n": 2}))
    DeltaTable(delta.table).create_checkpoint()
    overwrite(delta.table)
    step(delta, ("b", {"n": 3}))
    assert delta.rows("n") == [(2,), (3,)]


def test_overwritten_dead_letters_are_delivered_again(delta):
    delta.send_values({"n": 1}, b"bad")
    delta.follow(partial(overwrite, delta.letters), dead_letters=delta.letters)
    assert rows(delta.letters, "value") == [(b"bad",)]


@pytest.mark.parametrize("status", [429, 408, 400, 403, 503, LOST_RESPONSE, "expiry"])
def test_a_following_job_outlasts_a_catalogs_errors(iceberg, lake, caplog, status):
    def fail():
        lake.server.session += status == "expiry"
        lake.server.faults += [] if status == "expiry" else [None, status, status, None, None, status]
        iceberg.send_values({"n": 1})

    iceberg.table = "shop.orders"
    iceberg.follow(fail, catalog="rest")
    assert (values(lake, "shop.orders"), "retrying" in caplog.text) == ([1], True)


@pytest.mark.parametrize("place", [0, 1])
def test_at_the_start_throttling_is_retried_but_a_wrong_credential_is_not(iceberg, lake, place):
    iceberg.table = "shop.orders"
    lake.server.faults += [None] * place + [403]
    with pytest.raises(JobError if place else OptionError, match="status 403"):
        iceberg.run(catalog="rest", retry_timeout=600)
    lake.server.faults += [None] * place + [429, 400]
    iceberg.run(catalog="rest", retry_timeout=600)
    assert not lake.server.faults


@pytest.mark.parametrize(
    ("owner", "name", "error"),
    [
        (Storage, "create", PermissionError("expired")),
        (Staging, "__call__", RuntimeError("odd")),
        (Writing, "__call__", MemoryError()),
        (DeltaFormat, "commit", KeyError("odd")),
    ],
)
def test_any_error_of_a_library_is_retried_until_the_timeout(delta, monkeypatch, owner, name, error):
    def fail():
        fail_once(monkeypatch, owner, name, error)
        delta.send_values({"n": 1})

    delta.follow(fail)
    assert delta.rows("n") == [(1,)]
    with pytest.raises(JobError, match=type(error).__name__ if owner is not Storage else "expired"):
        delta.follow(fail, retry_timeout=0)


def test_a_denied_folder_fails_at_once_at_the_start(delta, monkeypatch):
    fail_once(monkeypatch, Storage, "create", PermissionError("denied"))
    with pytest.raises(JobError, match="denied"):
        delta.run(retry_timeout=600)


def test_a_registry_that_has_worked_may_refuse_the_job_for_a_while(delta, monkeypatch):
    def fail():
        fail_once(monkeypatch, Registry, "decoder", RegistryRefusalError("status 401"))
        delta.send_values(b"\0\0\0\0\1\2")

    with SchemaRegistry() as registry:
        registry.schemas.append({"schema": '"long"'})
        with pytest.raises(OptionError, match="status 401"):
            delta.follow(fail, registry=registry.url)
        delta.follow(fail, registry=registry.url)
    assert delta.rows("value") == [(1,), (1,)]


def test_a_write_to_a_branch_during_a_batch_is_survived(iceberg, lake, monkeypatch):
    iceberg.table, write = "shop.orders", Writing.__call__
    iceberg.send_values({"n": 1})
    iceberg.run(catalog="sql")
    owned = lake.load_table("shop.orders")
    owned.manage_snapshots().create_branch(owned.current_snapshot().snapshot_id, "trial").commit()

    def write_beside_the_owner(*arguments):
        monkeypatch.setattr(Writing, "__call__", write)
        lake.load_table("shop.orders").delete("n = 1", branch="trial")
        return write(*arguments)

    monkeypatch.setattr(Writing, "__call__", write_beside_the_owner)
    iceberg.send_values({"n": 2})
    iceberg.run(catalog="sql", retry_timeout=600)
    assert values(lake, "shop.orders") == [1, 2]
