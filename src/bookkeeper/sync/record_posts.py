"""Passes records from the threads of a blocking stream writer to its asyncio writer, through a `PostQueue`.

Consecutive calls of `append_nowait` and `append_soon` share one post until the loop takes it. A record waits no longer
than it would alone.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from copy import copy
from functools import partial

from .. import StreamClosedError
from .. import StreamWriter as AsyncStreamWriter
from ..runtime.loop_thread import LoopThread
from ..streams.dlsn import DLSN
from ..streams.writing.accumulator import Batch, Positions, TxidRequest
from .appends import Post, PostQueue
from .blocking import Deadline
from .shared_futures import ItemFuture, Outcome


class RecordPost(Post):
    """Records on their way to a stream writer."""

    __slots__ = ("as_sets", "batch", "queue", "txids")

    def __init__(
        self, queue: RecordQueue, payloads: list[bytes], txids: TxidRequest = None, *, as_sets: bool = False
    ) -> None:
        super().__init__(payloads)
        self.queue = queue
        self.txids = txids
        self.as_sets = as_sets
        self.batch: Batch | None = None
        """The records in the writer's queue, once the loop has taken them."""

    def on_accept(self) -> None:
        self.queue.check()
        if isinstance(self.txids, Sequence):
            self.queue.txids.many(self.entries, self.txids)
        else:
            self.txids = self.queue.txids.one(self.txids)


class _Singles(RecordPost):
    """Records that were appended one by one."""

    __slots__ = ("assigned", "outcome")
    lingers = False

    def __init__(self, queue: RecordQueue, payload: bytes, txid: int | None) -> None:
        super().__init__(queue, [payload], txid)
        self.growing = True
        self.cancellable = False
        self.future.set_running_or_notify_cancel()
        self.outcome: Future[Outcome[DLSN]] = Future()
        """Unlike `future`, it is done only once the capacity is free, so that a caller who waited can append again."""
        self.assigned: list[int] = []
        """The transaction ids, once the post is accepted."""

    def on_accept(self) -> None:
        super().on_accept()
        assert isinstance(self.txids, int)
        self.assigned.append(self.txids)
        self.txids = self.assigned
        self.queue.singles = self

    def on_settled(self) -> None:
        """After a failure, the records that were stored before it still get their positions."""
        if self.outcome.done():  # `loop_ended` was faster
            return
        stored = [] if self.batch is None else list(Positions(self.batch.runs))
        error = self.future.exception()
        assert error is not None or len(stored) == self.entries
        self.payload = self.batch = None  # the queue still refers to its last post
        self.outcome.set_result(Outcome(stored, error))


class RecordQueue(PostQueue):
    """Applies the bound and assigns transaction ids on the callers' threads, so that the call itself raises."""

    def __init__(self, thread: LoopThread, writer: AsyncStreamWriter) -> None:
        super().__init__(thread, writer.core.policy.pending_bytes, writer.core.policy.pending_bytes)
        self._writer = writer
        self._closed = False
        self.txids = copy(writer.core.queue.txids)
        self.unreported: dict[Post, BaseException] = {}
        """Failures of accepted posts that no call has raised yet."""
        self.singles: _Singles | None = None
        """The last such post that was accepted."""

    def check(self) -> None:
        self._writer.core.check()
        if self._closed:
            raise StreamClosedError("the writer is closed")

    def close(self) -> None:
        """Refuse further records."""
        self._may_wait()
        with self._lock:
            self._closed = True

    def post_single(self, payload: bytes, txid: int | None, deadline: Deadline | None) -> Future[DLSN]:
        """Enqueue a record like `post`, or with a `deadline` like `post_blocking`. Return its position's future."""
        if deadline is None:
            self._thread.check_process()
        else:
            self._may_wait()
        with self._lock:
            post = self.singles
            if post is not None and not self._waiting and self._can_grow(post):
                self.check()
                post.assigned.append(self.txids.one(txid))
                self._grow(post, payload)
                return ItemFuture(post.outcome, post.entries - 1)
        post = _Singles(self, payload, txid)
        if deadline is None:
            self.post(post)
        else:
            self.post_blocking(post, deadline)
        return ItemFuture(post.outcome, 0)

    def _start(self, post: Post) -> bool:
        assert isinstance(post, RecordPost)
        assert isinstance(post.payload, list)
        accumulator = self._writer.core.queue
        if accumulator.refusal is not None:
            self._fail(post, accumulator.refusal)
            return True
        post.batch = Batch(post.payload, post.txids, as_sets=post.as_sets)
        accumulator.accept(post.batch)
        post.batch.reported = True  # `unreported` tracks it
        post.batch.future.add_done_callback(partial(self._hand_over, post))
        return True

    def _fail(self, post: Post, error: BaseException) -> None:
        self.unreported[post] = error
        super()._fail(post, error)
