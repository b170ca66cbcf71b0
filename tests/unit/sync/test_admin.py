"""`bookkeeper.sync.Admin`, and the other wrappers that are derived from asyncio classes."""

import asyncio
import signal
import threading

import pytest

import bookkeeper
import bookkeeper.sync
from bookkeeper.runtime.loop_thread import LoopThread
from bookkeeper.sync.operations import Operations, blocking
from bookkeeper.topics.acls import Acl, Operation, ResourceType

from .test_streams import bk, cluster, namespace

__all__ = ["bk", "cluster", "namespace"]


def test_admin_returns_results_reports_progress_and_closes_its_thread(cluster, bk, tmp_path):
    with bk.create_ledger() as writer:
        writer.append(b"x")
    threads, reports = threading.active_count(), []
    with bookkeeper.sync.connect_admin(cluster.uri) as admin:
        admin.repair.pause(timeout=30)
        assert admin.repair.is_paused()
        assert len(list(admin.ledgers.scan())) == len(list(admin.client.list_ledgers())) == 1
        assert admin.backup(tmp_path / "backup", progress=reports.append).ledgers == 1
        with pytest.raises(bookkeeper.BookieNotFoundError):
            admin.bookies.decommission("nobody:3181")
    assert {type(each) for each in reports} == {bookkeeper.Progress}
    admin.close()
    with pytest.raises(bookkeeper.ClientClosedError):
        admin.repair.resume()
    assert threading.active_count() <= threads


def test_admin_leaves_a_borrowed_client_open(bk):
    with bookkeeper.sync.Admin(bk) as admin:
        assert admin.client is bk
    assert len(bk.writable_bookies()) == 3
    with pytest.raises(bookkeeper.InvalidArgumentError, match=r"sync\.connect"):
        bookkeeper.sync.Admin(bk._client)


def test_a_namespace_has_blocking_topics_groups_acls_and_users(namespace, bk):
    acl = Acl("User:a", Operation.READ, ResourceType.TOPIC, "t")
    namespace.topics.create("t", 2)
    namespace.acls.add([acl])
    namespace.users.set_password("a", b"secret")
    assert len(namespace.topics.info("t", timeout=30).partitions) == len(namespace.users.list()) == 2
    assert (namespace.acls.list(), namespace.groups.list(), namespace.client) == ([acl], [], bk)
    with pytest.raises(bookkeeper.GroupNotFoundError):
        namespace.groups.delete("g")


def test_writers_report_their_failure_and_wait_for_capacity(bk):
    with bk.create_ledger_adv() as advanced:
        later, first = advanced.write_soon(1, b"b"), advanced.write_soon(0, b"a")
        assert (first.result(30), later.result(30), advanced.failure) == (0, 1, None)
    writer = bk.create_ledger(password=b"secret")
    writer.append(b"a")
    with bk.open_ledger_as_admin(writer.id, recover=True) as reader:
        assert reader.read_entry(0).data == b"a"
    with pytest.raises(bookkeeper.LedgerFencedError):
        writer.append(b"b")
    writer.wait_closed(timeout=30)
    assert isinstance(writer.failure, bookkeeper.LedgerFencedError)


class Endless:
    unwound = False

    async def work(self, started):
        try:
            await asyncio.sleep(0.05)  # until the caller waits
            started()
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.05)
            self.unwound = True


class BlockingEndless(Operations):
    work = blocking(Endless.work)


@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError])
def test_ctrl_c_and_timeouts_cancel_the_work_and_wait_for_its_cleanup(error):
    def started():
        if error is KeyboardInterrupt:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    thread, target = LoopThread("test"), Endless()
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(error):
            BlockingEndless(target, thread).work(started, timeout=1 if error is TimeoutError else 30)
        assert target.unwound
    finally:
        signal.signal(signal.SIGINT, handler)
        thread.stop()


def test_admin_and_a_namespace_manage_the_same_quotas(namespace, bk):
    with bookkeeper.sync.Admin(bk) as admin:
        admin.quotas.set(user="a", producer_byte_rate=5, request_percentage=1, namespace=namespace.path)
        admin.quotas.delete(user="a", kind="request_percentage", namespace=namespace.path)
        expected = [bookkeeper.ClientQuota("a", None, "producer_byte_rate", 5)]
        assert admin.quotas.list(namespace=namespace.path) == namespace.quotas.list() == expected
