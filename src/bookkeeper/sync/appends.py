"""A bounded, ordered queue that passes appends from many threads to one writer on the event loop.

- A round trip to the loop costs more than an append, so the loop is woken once for all that is queued. Queue order is
  id order, so each thread's appends keep their order, whichever methods it uses.
- **Bounds.** Unfinished appends count against `maxPendingAddEntries` and `maxPendingAddBytes`. At capacity, `post`
  raises `BackpressureError`, and `post_blocking` waits in FIFO order. An accepted append is never refused for
  capacity: if the writer applies backpressure, the whole queue waits. So it fails only with the writer, and all later
  ones fail too, which leaves no gaps.
- **Fairness.** The loop takes a bounded number of entries per iteration, and serves its connections in between.
- A lazy iterable may block between items. Each item is therefore posted at once, by extending the last post while the
  loop has not taken it. The loop gives such a post `GROW_SECONDS` to fill.
- An append whose future is cancelled before the loop takes it is skipped.
- An advanced writer's entries already have ids, and one may fill the gap that all others wait for. They do not wait for
  each other, and an id up to the LAC + 1 is always accepted.

At exit, the interpreter waits for what was accepted, since the loop's thread is a daemon and would be cut off.

One lock guards the queues. It is never held while waiting. The loop counts what is settled without it: it alone
writes those numbers.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import contextlib
import logging
import threading
import time
import weakref
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Protocol

from ..client.arguments import Payload, chunks, payload_bytes, wrong_type
from ..config import ClientConfiguration
from ..errors import (
    BackpressureError,
    BKError,
    BookKeeperError,
    ClientClosedError,
    IncorrectParameterError,
    WrongLoopError,
)
from ..runtime.loop_thread import LoopEnded, LoopThread, new_lock
from .blocking import Blocking, Deadline, until_closed

log = logging.getLogger(__name__)

ENTRIES_PER_ITERATION = 512
BYTES_PER_ITERATION = 256 * 1024
"""The limit on what the loop takes from the queue per iteration."""

CHUNK_ENTRIES = 1024
CHUNK_BYTES = 1 << 20
"""`append_many` hands over its entries in pieces of this size."""

GROW_SECONDS = 0.001

EXIT_SECONDS = 30.0
"""How long an exiting process waits for its queued appends."""

EXIT_POLL_SECONDS = 0.005


class Target(Protocol):
    """Adapts a plain or an advanced ledger writer to the queue. Called on the loop."""

    def start(self, post: Post) -> asyncio.Future[int]:
        """Append without waiting. Raises `BackpressureError` if the writer is at capacity."""

    async def start_when_ready(self, post: Post) -> asyncio.Future[int]:
        """Append as soon as the writer has capacity."""

    async def send_many(self, payloads: list[bytes], ids: list[int]) -> None:
        """Append payloads in order as capacity allows, and add their entry ids to `ids`."""

    async def confirm_many(self, ids: list[int]) -> None:
        """Wait until the entries of `send_many` are acknowledged."""


class Post:
    """One queued append, with the future for its result."""

    __slots__ = ("cancellable", "entries", "entry_id", "future", "growing", "payload", "place", "size")

    lingers = True
    """Whether the loop waits for the post to fill while it is `growing`."""

    def __init__(self, payload: bytes | list[bytes] | None, entry_id: int | None = None) -> None:
        """Hold one payload or many. None makes a barrier, which completes once the writer has all earlier posts."""
        self.payload = payload
        self.entry_id = entry_id
        self.cancellable = True  # False: its future is running from the start
        self.growing = False  # its thread may add payloads
        self.future: concurrent.futures.Future[Any] = concurrent.futures.Future()
        self.place: concurrent.futures.Future[None] | None = None  # done once it is accepted
        if isinstance(payload, list):
            self.entries = len(payload)
            self.size = sum(map(len, payload))
        else:
            self.entries = 0 if payload is None else 1
            self.size = 0 if payload is None else len(payload)

    def on_accept(self) -> None:
        """Called with the lock, in queue order. May refuse the post with a `BookKeeperError`."""

    def on_settled(self) -> None:
        """Called once `future` is done, and the post's capacity is free."""


class PostQueue(Blocking, ABC):
    """Passes appends from application threads to one ledger or stream writer, in order and within bounds."""

    def __init__(self, thread: LoopThread, max_entries: int, max_bytes: int) -> None:
        super().__init__(thread)
        self._max_entries = max_entries
        self._max_bytes = max_bytes
        self._lock = new_lock()
        self._posted: deque[Post] = deque()  # accepted, and not yet taken by the loop
        self._waiting: deque[Post] = deque()  # waiting for capacity, each with a blocked thread
        self._awake = False  # the loop will check `_posted` without being woken
        self._ended = False  # the loop has stopped
        self._begun: dict[Post, None] = {}  # taken over and not settled
        self._in_entries = self._in_bytes = 0  # ever posted; changed with the lock
        self._out_entries = self._out_bytes = 0  # ever settled; changed by the loop alone
        self._failed_entries = self._flushed_entries = 0
        self._last_failure: BaseException | None = None
        with until_closed():
            thread.follow(self)
        _queues.add(self)

    # --- on the callers' threads ---

    def post(self, post: Post, *, urgent: bool = False) -> None:
        """Enqueue without waiting. Raises `BackpressureError` at capacity, `ClientClosedError`."""
        self._thread.check_process()  # a forked process must not touch the lock
        with self._lock:
            if not urgent and (self._waiting or not self._has_room()):
                raise BackpressureError(
                    f"{self._in_entries - self._out_entries} entries are in flight: wait for appends to complete, "
                    "or use append_soon, which waits"
                )
            self._accept(post)

    def post_blocking(self, post: Post, deadline: Deadline) -> None:
        """Enqueue, waiting for capacity. After `ClientClosedError` or `TimeoutError`, nothing was appended."""
        self._may_wait()
        with self._lock:
            if not self._waiting and self._has_room():
                self._accept(post)
                return
            if self._ended:
                raise ClientClosedError
            place = post.place = concurrent.futures.Future()
            self._waiting.append(post)
            self._admit()  # the loop may have freed capacity before this post was waiting
        try:
            self._wait(place, deadline, "the queue stayed full, and it was not appended")
        except TimeoutError:
            if self.withdraw(post):
                raise
            place.result()  # it got in, or was refused, at the last moment
        except BaseException:
            self.withdraw(post)
            raise

    def post_all(
        self,
        payloads: Iterable[Payload],
        checked: Callable[[Payload], bytes],
        new_post: Callable[[list[bytes]], Post],
        deadline: Callable[[], Deadline],
    ) -> Iterator[Post]:
        """Consume an iterable on this thread, and yield each post as soon as it is accepted."""
        if not isinstance(payloads, Iterable):
            wrong_type("the entries", "an iterable (asynchronous ones are for the asynchronous client)", payloads)
        if isinstance(payloads, Sequence):
            for chunk in chunks(payloads, checked, CHUNK_ENTRIES, CHUNK_BYTES):
                self.post_blocking(full := new_post(chunk), deadline())
                yield full
            return
        post: Post | None = None
        for payload in map(checked, payloads):
            if post is None or not self._extend(post, payload):
                post = new_post([payload])
                post.growing = True
                self.post_blocking(post, deadline())
                yield post

    def _extend(self, post: Post, payload: bytes) -> bool:
        with self._lock:
            if can_grow := self._can_grow(post):
                self._grow(post, payload)
            return can_grow

    def _can_grow(self, post: Post) -> bool:
        """Return whether an accepted post can take another payload. The caller holds the lock."""
        if not post.growing or self._ended or self._posted[-1] is not post:
            return False
        return post.entries < CHUNK_ENTRIES and post.size < CHUNK_BYTES and self._has_room()

    def _grow(self, post: Post, payload: bytes) -> None:
        assert isinstance(post.payload, list)
        post.payload.append(payload)
        post.entries += 1
        post.size += len(payload)
        self._in_entries += 1
        self._in_bytes += len(payload)

    def withdraw(self, post: Post) -> bool:
        """Cancel a post unless the loop has started it; return whether it was cancelled."""
        with self._lock:
            if post in self._waiting:
                self._waiting.remove(post)
                return True
        return post.future.cancel()

    def pass_mark(self, deadline: Deadline) -> None:
        """Wait until everything posted before has been taken over by the writer."""
        mark = Post(None)
        self._may_wait()
        with self._lock:
            if not self._awake and not self._posted:
                return
            self._accept(mark)  # posts that wait for capacity do not precede the barrier
        self._wait(mark.future, deadline, "earlier appends are still queued")

    def flush_at_exit(self, deadline: Deadline) -> None:
        """Wait for all accepted appends, and warn about those that were not stored."""
        try:
            self._may_wait()
        except WrongLoopError:
            return  # the parent process owns them
        if self._flushed_entries == self._in_entries:
            return
        self._flushed_entries, failed_before = self._in_entries, self._failed_entries
        while (self._out_entries < self._in_entries or self._begun) and not self._ended and deadline.left():
            time.sleep(EXIT_POLL_SECONDS)
        if not self._ended and (count := self._in_entries - self._out_entries + self._failed_entries - failed_before):
            cause = self._last_failure or f"they were not acknowledged within {EXIT_SECONDS:g} s"
            log.warning("the process is exiting, and %d appends may be lost: %s", count, cause)

    def _has_room(self) -> bool:
        return (
            self._in_entries - self._out_entries < self._max_entries
            and self._in_bytes - self._out_bytes < self._max_bytes
        )

    def _accept(self, post: Post) -> None:
        """Add a post to the queue and count it against the bounds. The caller holds the lock."""
        if self._ended:
            raise ClientClosedError
        post.on_accept()
        self._posted.append(post)
        if not self._awake:
            try:
                self._thread.call_soon(self._process)
            except LoopEnded:
                self._posted.pop()
                raise ClientClosedError from None
            self._awake = True
        self._in_entries += post.entries
        self._in_bytes += post.size

    def _admit(self) -> None:
        """Accept waiting posts while there is capacity. The caller holds the lock."""
        crowd = self._waiting
        while crowd and self._has_room():
            post = crowd[0]
            assert post.place is not None
            try:
                self._accept(post)
            except ClientClosedError:
                return  # `loop_ended` fails them
            except BookKeeperError as error:
                post.place.set_exception(error)
            else:
                post.place.set_result(None)
            crowd.popleft()

    # --- on the loop ---

    def _process(self, grown: bool = False) -> None:
        """Pass queued posts to the writer, up to the limit for one loop iteration."""
        posted = self._posted
        entries = size = 0
        while entries < ENTRIES_PER_ITERATION and size < BYTES_PER_ITERATION:
            if not posted:
                with self._lock:
                    if not posted:
                        self._awake = False
                        return
            if posted[0].growing:
                if len(posted) == 1 and posted[0].lingers and not grown:
                    asyncio.get_running_loop().call_later(GROW_SECONDS, self._process, True)
                    return
                with self._lock:
                    posted[0].growing = grown = False
            post = posted.popleft()
            entries += 1
            size += post.size
            if post.cancellable and not post.future.set_running_or_notify_cancel():
                self._settle(post)
            elif not self._begin(post):
                return  # the pending task continues with the rest
        asyncio.get_running_loop().call_soon(self._process)

    def _begin(self, post: Post) -> bool:
        """Pass a post to the writer. Returns False if the writer is not ready for the next one."""
        if post.payload is None:
            post.future.set_result(None)
            return True
        self._begun[post] = None
        return self._start(post)

    @abstractmethod
    def _start(self, post: Post) -> bool:
        """Start the append. After False, the subclass calls `_process` when the writer is ready for the next post."""

    def _hand_over(self, post: Post, appending: asyncio.Future[Any]) -> None:
        """Give the outcome of an append to its thread."""
        if appending.cancelled():
            self._fail(post, ClientClosedError())
            return
        error = appending.exception()
        if error is not None:
            self._fail(post, error)
        else:
            post.future.set_result(appending.result())
            self._settle(post)

    def _fail(self, post: Post, error: BaseException) -> None:
        if not post.future.done():  # `loop_ended` was faster
            post.future.set_exception(error)
        self._failed_entries += post.entries
        self._last_failure = error
        self._settle(post)

    def _settle(self, post: Post) -> None:
        """Release the capacity of a finished post."""
        self._out_entries += post.entries
        self._out_bytes += post.size
        if self._waiting:
            with self._lock:
                self._admit()
        post.on_settled()
        self._begun.pop(post, None)

    def loop_ended(self) -> None:
        """Fail the outstanding posts, because the event loop has stopped."""
        with self._lock:
            self._ended = True
            left = [*self._begun, *self._posted, *self._waiting]
            self._posted.clear()
            self._waiting.clear()
        if count := sum(post.entries for post in left if post.place is None or post.place.done()):
            log.warning("%d appends may be lost: the client was closed before their writer", count)
        for post in left:
            for future in (post.place, post.future):
                if future is not None and not future.done():
                    future.set_exception(ClientClosedError())
            post.on_settled()


_queues: weakref.WeakSet[PostQueue] = weakref.WeakSet()


def _flush_all() -> None:
    deadline = Deadline(EXIT_SECONDS)
    for queue in list(_queues):
        queue.flush_at_exit(deadline)


# On import, so that it runs after the application's own handlers.
atexit.register(_flush_all)
# This earlier hook, which concurrent.futures uses too, also runs in the children of multiprocessing.
with contextlib.suppress(AttributeError, RuntimeError):
    threading._register_atexit(_flush_all)  # type: ignore[attr-defined]


class AppendQueue(PostQueue):
    """The queue of a ledger writer."""

    def __init__(
        self, thread: LoopThread, target: Target, config: ClientConfiguration, largest: int, *, ordered: bool
    ) -> None:
        """`largest`: bytes that fit into an entry. Not `ordered`: entries have ids, and need not wait in line."""
        super().__init__(thread, config.maxPendingAddEntries, config.maxPendingAddBytes)
        self._target = target
        self._largest = largest
        self._ordered = ordered
        self._unsent: set[asyncio.Task[None]] = set()  # appends that wait for the writer's capacity

    def checked(self, data: Payload) -> bytes:
        """Validate a payload, and copy it if it is mutable. Raises `IncorrectParameterError`."""
        if type(data) is not bytes:
            data = payload_bytes(data)
        if len(data) > self._largest:
            raise IncorrectParameterError(
                f"a payload of {len(data)} bytes does not fit into a frame: the limit is {self._largest} "
                "(nettyMaxFrameSizeBytes)"
            )
        return data

    def _start(self, post: Post) -> bool:
        if isinstance(post.payload, list):
            self._spawn(post, self._send_many(post))
            return False
        try:
            appending = self._target.start(post)
        except BackpressureError:
            self._spawn(post, self._send_later(post))
            return not self._ordered
        except BaseException as error:
            self._fail(post, error)
            return True
        appending.add_done_callback(partial(self._hand_over, post))
        return True

    async def _send_later(self, post: Post) -> None:
        appending = await self._target.start_when_ready(post)
        appending.add_done_callback(partial(self._hand_over, post))
        if self._ordered:
            self._process()

    async def _send_many(self, post: Post) -> None:
        assert isinstance(post.payload, list)
        ids: list[int] = []
        try:
            await self._target.send_many(post.payload, ids)
        finally:
            self._process()
        await self._target.confirm_many(ids)
        post.future.set_result(ids)
        self._settle(post)

    def _spawn(self, post: Post, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work, name="bookkeeper.sync append")
        self._unsent.add(task)
        task.add_done_callback(partial(self._spawned, post))

    def _spawned(self, post: Post, task: asyncio.Task[None]) -> None:
        self._unsent.discard(task)
        error = ClientClosedError() if task.cancelled() else task.exception()
        if error is None:
            return
        self._fail(post, error)
        if self._ordered and not isinstance(post.payload, list):
            self._process()

    async def sent(self) -> None:
        """Wait until everything that was taken over has been sent."""
        while self._unsent:
            await asyncio.wait(set(self._unsent))


def append_all(queue: AppendQueue, payloads: Iterable[Payload], deadline: Deadline) -> list[int]:
    """Post all payloads, consuming them on this thread, and return their entry ids once they are acknowledged."""
    ids: list[int] = []
    waiting: deque[Post] = deque()

    def collect(post: Post) -> None:
        try:
            ids.extend(queue._wait(post.future, deadline, "entries are in flight and may become part of the ledger"))
        except BKError as error:
            error.acknowledged = [*ids, *error.acknowledged]
            raise

    for post in queue.post_all(payloads, queue.checked, Post, lambda: deadline):
        waiting.append(post)
        while waiting and waiting[0].future.done():
            collect(waiting.popleft())
    for post in waiting:
        collect(post)
    return ids
