"""An object store on S3 or a compatible server, through obstore."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncGenerator, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path

from obstore import exceptions
from obstore.store import S3Store

from ...errors import BucketUnavailable, NoSuchObject, ObjectChanged
from ..aws import S3Bucket
from ..object_store import ObjectInfo, ObjectStore, VersionedObject
from .s3_errors import explain, response_code, response_status

PAGE_OBJECTS = 1000
RETRIES = 2
"""The repetitions of a request within one call. Callers repeat whole operations, so more would only delay an error."""
REQUEST_TIMEOUT = timedelta(minutes=10)
"""Longer than any caller's deadline. With obstore's default of 30 s, a part would never pass a narrow link."""
LOOKUP_PAUSE_SECONDS = 2.0
"""How long calls repeat the error of a failed lookup. Each lookup holds the GIL for about a tenth of a second."""
RANGE_NOT_SATISFIABLE = 416


class S3Objects(ObjectStore):
    """The objects below `prefix` in a bucket. The credentials, region and endpoint are found as AWS's tools do."""

    def __init__(self, bucket: str, prefix: str) -> None:
        self._bucket = bucket
        self._prefix = prefix
        self._connecting: Future[S3Store] | None = None
        self._retry_at = 0.0

    async def get(self, key: str) -> VersionedObject:
        store = await self._store()
        with _translated(key):
            result = await store.get_async(key)
            version = result.meta["e_tag"] or ""
            return VersionedObject(bytes(await result.bytes_async()), version)

    async def get_range(self, key: str, start: int, end: int) -> bytes:
        store = await self._store()
        with _translated(key):
            if end <= start:  # HTTP has no empty range
                await store.head_async(key)
                return b""
            try:
                return bytes(await store.get_range_async(key, start=start, end=end))
            except exceptions.BaseError as error:
                if response_status(error) == RANGE_NOT_SATISFIABLE:  # the object ends before `start`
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
        with _translated(None):
            async for page in store.list(directory, chunk_size=PAGE_OBJECTS):
                yield [ObjectInfo(each["path"], each["size"]) for each in page]

    async def close(self) -> None:
        self._connecting = None

    async def _store(self) -> S3Store:
        """Return obstore's client, which the first call creates. After a failure, a later call tries again."""
        connecting = self._connecting
        has_failed = connecting is not None and connecting.done() and connecting.exception() is not None
        if connecting is None or (has_failed and time.monotonic() >= self._retry_at):
            connecting = self._connecting = Future()
            connecting.set_running_or_notify_cancel()  # so that a caller's deadline does not cancel it for the others
            # The lookup blocks while the server is silent. A daemon thread does not delay the end of the process.
            threading.Thread(target=self._connect, args=(connecting,), name="bucket lookup", daemon=True).start()
        try:
            return connecting.result() if connecting.done() else await asyncio.wrap_future(connecting)
        except Exception as error:  # botocore's providers of credentials raise many kinds
            raise BucketUnavailable(explain(error)) from None

    def _connect(self, result: Future[S3Store]) -> None:
        try:
            result.set_result(self._new_store())
        except Exception as error:
            self._retry_at = time.monotonic() + LOOKUP_PAUSE_SECONDS
            result.set_exception(error)

    def _new_store(self) -> S3Store:
        bucket = S3Bucket(self._bucket)
        arguments = bucket.obstore_arguments()
        options = arguments.setdefault("client_options", {})
        options["timeout"] = REQUEST_TIMEOUT
        if bucket.ca_bundle:
            options["root_certificate"] = Path(bucket.ca_bundle).read_bytes()
        return S3Store(
            prefix=self._prefix or None,
            retry_config={"max_retries": RETRIES},
            disable_bulk_delete=True,  # some stores lack it, or check it against the rights for the whole bucket
            **arguments,
        )


@contextmanager
def _translated(key: str | None) -> Iterator[None]:
    """Translate the errors of a request for an object, or of a listing. A traceback must not show the response."""
    try:
        yield
    except (exceptions.BaseError, OSError, ValueError) as error:
        concerns_object = key is not None and response_code(error) != "NoSuchBucket"
        if concerns_object and isinstance(error, exceptions.AlreadyExistsError | exceptions.PreconditionError):
            raise ObjectChanged(f"{key} is not in the expected state") from None
        if concerns_object and isinstance(error, exceptions.NotFoundError | FileNotFoundError):
            raise NoSuchObject(f"{key} does not exist") from None
        raise BucketUnavailable(explain(error)) from None
