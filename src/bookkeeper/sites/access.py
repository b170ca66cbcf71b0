"""Keeps a copy of the ACLs, users and quotas in the bucket, so that no new site undoes a revocation (spec sites §3).

`head` names the copy, so a takeover gets the newest one, and an earlier site can no longer report a revocation as safe.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace

from ..administration.backup.access import read_lists
from ..autorecovery.tiering.context import TierContext
from ..bucket import keys
from ..bucket.bucket import Bucket
from ..bucket.head import Head
from ..errors import BucketUnavailable, CorruptMetadata, DamagedObject
from ..restoring.access_copy import ACCESS_COPY_FORMAT, AccessCopy, CopiedList

LISTS = "acls", "credentials", "quotas"


class BucketAccess:
    """The leader's writer of the copy."""

    def __init__(self, tier: TierContext) -> None:
        self._tier = tier
        self._lock = asyncio.Lock()
        self._token: str | None = None
        self._copy = AccessCopy()

    async def save(self, namespaces: Iterable[str]) -> None:
        """Store these namespaces' current lists, unless the bucket has them. Raises `BucketError`, `MetadataError`."""
        tier = self._tier
        async with self._lock:
            head = (await tier.bucket.read_head()).head
            if head.access and head.access != self._token:
                with suppress(DamagedObject):  # it is replaced below
                    self._token, self._copy = head.access, await load_access(tier.bucket, head)
            current = await read_lists(tier.driver, {*namespaces, *self._copy.namespaces}, LISTS, self._copy)
            copy = AccessCopy({path: _emptied(each) for path, each in self._copy.lists.items()} | current)
            if (head.access, copy) != (self._token, self._copy):
                self._token = await self._replace(head, copy)
                self._copy = copy
            write_ids = {path: each.write_id for path, each in copy.lists.items()}
            await tier.config.update(lambda old: replace(old, access_ids=write_ids))

    async def _replace(self, before: Head, copy: AccessCopy) -> str:
        """Store a copy that was read after `head` was `before`, and return its token."""
        tier = self._tier
        token = keys.new_token(before.position, tier.runtime.random("point tokens"))
        await tier.bucket.create(keys.point_key(token, keys.ACCESS), ACCESS_COPY_FORMAT.encode(copy))

        def with_copy(head: Head) -> Head:
            if head.access not in (before.access, token):
                raise BucketUnavailable("another process has stored the ACLs and users meanwhile")
            return replace(head, access=token)

        await tier.owner.change(with_copy)
        return token


def _emptied(copied: CopiedList) -> CopiedList:
    """Return the copy of a list that no longer exists. Without it, a site would take the list from an older point."""
    return CopiedList.of(namespace=copied.namespace, next_id=0, write_id=0, data=b"", parts={})


async def load_access(bucket: Bucket, head: Head) -> AccessCopy:
    """Download the copy that goes with a recovery point. Raises `BucketError`."""
    key = keys.point_key(head.access, keys.ACCESS)

    def decode(data: bytes) -> AccessCopy:
        try:
            return ACCESS_COPY_FORMAT.decode(data, key)
        except CorruptMetadata:
            raise DamagedObject(f"{key} is damaged, or a newer release wrote it") from None

    return await bucket.read_decoded(key, 0, decode)
