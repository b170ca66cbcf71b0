"""An object store on S3 or a compatible server, through obstore."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from datetime import timedelta

from obstore import exceptions
from obstore.store import S3Store

from ...errors import BucketUnavailable, NoSuchObject, ObjectChanged
from ..aws import S3Bucket
from ..object_store import ObjectInfo, ObjectStore, VersionedObject

PAGE_OBJECTS = 1000
RETRIES = 2
"""The repetitions of a request within one call. Callers repeat whole operations, so more would only delay an error."""
REQUEST_TIMEOUT = timedelta(minutes=10)
"""Longer than any caller's deadline. With obstore's default of 30 s, a part would never pass a narrow link."""


class S3Objects(ObjectStore):
    """The objects below `prefix` in a bucket. The credentials, region and endpoint are found as AWS's tools do."""

    def __init__(self, bucket: str, prefix: str) -> None:
        self._bucket = bucket
        self._prefix = prefix
        self._connecting: Future[S3Store] | None = None

    async def get(self, key: str) -> VersionedObject:
        store = await self._store()
        with _translated(key):
            result = await store.get_async(key)
            version = result.meta["e_tag"] or ""
            return VersionedObject(bytes(await result.bytes_async()), version)

    async def get_range(self, key: str, start: int, end: int) -> bytes:
        store = await self._store()
        try:
            with _translated(key):
                return bytes(await store.get_range_async(key, start=start, end=end))
        except BucketUnavailable as error:
            if "InvalidRange" in str(error):  # the object ends before `start`
                return b""
            raise

    async def create(self, key: str, data: bytes) -> None:
        store = await self._store()
        with _translated(key):
            await store.put_async(key, data, mode="create")

    async def replace(self, key: str, data: bytes, version: str) -> None:
        store = await self._store()
        with _translated(key):
            await store.put_async(key, data, mode={"e_tag": version})

    async def delete(self, key: str) -> None:
        store = await self._store()
        with suppress(NoSuchObject), _translated(key):
            await store.delete_async(key)

    async def list(self, directory: str) -> AsyncGenerator[list[ObjectInfo], None]:
        store = await self._store()
        with _translated(directory):
            async for page in store.list(directory, chunk_size=PAGE_OBJECTS):
                yield [ObjectInfo(each["path"], each["size"]) for each in page]

    async def close(self) -> None:
        self._connecting = None

    async def _store(self) -> S3Store:
        """Return obstore's client, which the first call creates. After a failure, the next call tries again."""
        connecting = self._connecting
        if connecting is None or (connecting.done() and connecting.exception() is not None):
            connecting = self._connecting = Future()
            connecting.set_running_or_notify_cancel()  # so that a caller's deadline does not cancel it for the others
            # The lookup blocks while the server is silent. A daemon thread does not delay the end of the process.
            threading.Thread(target=self._connect, args=(connecting,), name="bucket lookup", daemon=True).start()
        with _translated(self._bucket):
            return connecting.result() if connecting.done() else await asyncio.wrap_future(connecting)

    def _connect(self, result: Future[S3Store]) -> None:
        try:
            arguments = S3Bucket(self._bucket).obstore_arguments()
            arguments.setdefault("client_options", {})["timeout"] = REQUEST_TIMEOUT
            result.set_result(S3Store(prefix=self._prefix or None, retry_config={"max_retries": RETRIES}, **arguments))
        except Exception as error:
            result.set_exception(error)


@contextmanager
def _translated(key: str) -> Iterator[None]:
    try:
        yield
    except (exceptions.AlreadyExistsError, exceptions.PreconditionError):
        raise ObjectChanged(f"{key} is not in the expected state") from None
    except (exceptions.NotFoundError, FileNotFoundError) as error:
        if "NoSuchBucket" in str(error):
            raise BucketUnavailable("the bucket does not exist; create it, or correct its name") from error
        raise NoSuchObject(f"{key} does not exist") from None
    except (exceptions.BaseError, OSError, ValueError) as error:
        summary = str(error).partition("\n\nDebug source")[0]
        raise BucketUnavailable(" ".join(summary.split())) from error
