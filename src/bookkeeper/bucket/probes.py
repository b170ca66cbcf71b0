"""Checks that an object store is safe to use, and that a server has the access that it needs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import aclosing, suppress

from ..errors import BucketUnavailable, ConfigurationError, NoSuchObject, ObjectChanged
from ..runtime import Runtime
from ..runtime.object_store import ObjectStore
from . import keys
from .bucket import REQUEST_SECONDS, Bucket

PROBE_DATA = b"Written by `bookkeeper tier enable` to check the access to this bucket.\n"


async def check_store(runtime: Runtime, url: str) -> None:
    """Raise `ConfigurationError` unless the store honours conditional writes and ranges. Raises `BucketUnavailable`."""
    store = runtime.open_objects(url)
    key = keys.probe_key(runtime.uuid())
    try:
        async with asyncio.timeout(3 * REQUEST_SECONDS):
            flaw = await _find_flaw(store, key)
            await store.delete(key)
    except TimeoutError:
        raise BucketUnavailable(f"{url} does not respond; check the endpoint and the network") from None
    except (BucketUnavailable, NoSuchObject) as error:
        raise BucketUnavailable(f"cannot use {url}: {error}") from error
    finally:
        await store.close()
    if flaw is not None:
        raise ConfigurationError(f"{url} is not safe to use, because it {flaw}; upgrade the store, or use another one")


async def _find_flaw(store: ObjectStore, key: str) -> str | None:
    """Return what the store does wrong, or None. It goes by the content, because a retried write may be refused."""
    await _attempt(store.create(key, b"first"))
    first = await store.get(key)
    await _attempt(store.create(key, b"second"))
    if (await store.get(key)).data != b"first":
        return "overwrites an object despite If-None-Match"
    await _attempt(store.replace(key, b"third", first.version))
    if (await store.get(key)).data != b"third":
        return "does not replace an object with If-Match"
    await _attempt(store.replace(key, b"fourth", first.version))
    if (await store.get(key)).data != b"third":
        return "overwrites a changed object despite If-Match"
    if await store.get_range(key, 1, 3) != b"hi":
        return "returns wrong bytes for a range"
    return None


async def _attempt(write: Awaitable[None]) -> None:
    with suppress(ObjectChanged):
        await write


async def check_reading(bucket: Bucket, probe: str) -> None:
    """Raise `BucketUnavailable` unless this process can read and list the probe that `tier enable` has stored."""
    key = keys.probe_key(probe)
    async with aclosing(bucket.objects(keys.PROBES)) as listing:
        is_listed = key in [found.key async for found in listing]
    if not (is_listed and await bucket.exists(key)):
        raise BucketUnavailable(f"{bucket.url} is not the store that the command reached; check the endpoint")


async def check_writing(bucket: Bucket, name: str) -> None:
    """Raise `BucketUnavailable` unless this process can create and delete an object. `name` must be random."""
    key = keys.probe_key(name)
    await bucket.create(key, PROBE_DATA)
    await bucket.delete(key)
