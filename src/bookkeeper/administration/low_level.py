"""`Admin.low_level`: edits cookies and other raw metadata, as Java's admin shell does (spec autorecovery-admin §8)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress

from ..autorecovery.renames import Renamed, Renaming
from ..autorecovery.salvage import close_unrecoverable
from ..errors import (
    CookieExists,
    CookieNotFound,
    CorruptMetadata,
    IncorrectParameterError,
    NoSuchLedger,
    StalePlanError,
    UnsafeOperationError,
)
from ..metadata.api import ANY, CheckKind
from ..metadata.cluster_state.format_level import mark_new_cluster
from ..metadata.formats.cookie import parse_cookie
from ..metadata.ledger_metadata import LedgerMetadata
from ..runtime.waiting.rate_limit import RateLimit
from ..types import BookieId
from .cluster import Cluster, ClusterIdentity
from .context import Operations, bookie_id, bookie_ids, check_range, check_type, operation
from .progress import Progress, ProgressCallback, ignore

CHECK_LONG_AGO_MS = 21 * 24 * 3600 * 1000
"""How far `force_checks` moves the time of the last check into the past."""


class LowLevel(Operations):
    """Edits raw metadata, as Java's admin shell does. Misuse can lose data, and routine work needs none of this."""

    @operation
    async def read_cookie(self, bookie: str) -> bytes:
        """Return a bookie's cookie from the metadata store. Raises `NotFoundError`."""
        with _explained(bookie):
            return (await self._driver.cookies.read(BookieId(bookie))).value

    @operation
    async def write_cookie(self, bookie: str, cookie: bytes, *, replace: bool = False) -> None:
        """Store a bookie's first cookie, or `replace` its cookie. Raises `AlreadyExistsError`, `NotFoundError`."""
        check_type("the cookie", cookie, bytes)
        try:
            parse_cookie(cookie)
        except CorruptMetadata as error:
            raise IncorrectParameterError(f"the cookie is invalid, so the bookie would not start: {error}") from None
        cookies, name = self._driver.cookies, BookieId(bookie)
        with _explained(bookie):
            if replace:
                await cookies.write(name, cookie, (await cookies.read(name)).version)
            else:
                await cookies.create(name, cookie)

    @operation
    async def delete_cookie(self, bookie: str) -> None:
        """Delete a bookie's cookie, even if ledgers still depend on the bookie. Raises `NotFoundError`."""
        with _explained(bookie):
            await self._driver.cookies.remove(BookieId(bookie), ANY)

    @operation
    async def format(self, expected: ClusterIdentity) -> ClusterIdentity:
        """Delete all ledgers and cookies, or create the cluster, and return its new identity. All data is lost.

        `expected` comes from `cluster.identity()`. Raises `StalePlanError` if the store now holds another cluster.
        """
        await self._verify(expected)
        await self._driver.admin.prepare_format()
        await self._driver.admin.format()
        await mark_new_cluster(self._driver)
        return await Cluster(self._context).identity()

    @operation
    async def remove_cluster(self, expected: ClusterIdentity) -> None:
        """Remove the cluster and all its ledgers from the metadata store. `expected` is as for `format`.

        Raises `StalePlanError`, and `UnsafeOperationError` while a bookie is registered.
        """
        await self._verify(expected)
        if not await self._driver.admin.nuke():
            raise UnsafeOperationError(
                f"the cluster at {expected.uri} has registered bookies or unknown nodes under its root: stop the "
                "bookies, or remove those nodes; nothing was changed"
            )

    async def _verify(self, expected: ClusterIdentity) -> None:
        check_type("the expected cluster", expected, ClusterIdentity)
        if await Cluster(self._context).identity() != expected:
            raise StalePlanError(f"{expected} is not the cluster at {self._context.uri} now; nothing was changed")

    @operation
    async def force_checks(self, kinds: Collection[CheckKind]) -> int:
        """Make periodic checks due when the next auditor starts. Returns their new last run time, in epoch ms."""
        long_ago = self._context.runtime.wall_ms() - CHECK_LONG_AGO_MS
        for kind in kinds:
            await self._driver.underreplication.set_check_time(kind, long_ago)
        return long_ago

    @operation
    async def write_ledger_metadata(
        self,
        metadata: LedgerMetadata,
        *,
        replace: bool = False,
        on_replace: Callable[[LedgerMetadata | CorruptMetadata], None] = ignore,
    ) -> LedgerMetadata:
        """Store a ledger's saved metadata, and return it. Raises `AlreadyExistsError` unless `replace` is set.

        `on_replace` receives the present metadata, or the error from parsing it, before it is overwritten.
        """
        store, ledger_id = self._driver.ledgers, metadata.ledger_id
        if replace:
            with suppress(NoSuchLedger):
                try:
                    stored = await store.read(ledger_id)
                except CorruptMetadata as error:
                    on_replace(error)
                    return (await store.write(ledger_id, metadata, ANY)).value
                on_replace(stored.value)
                return (await store.write(ledger_id, metadata, stored.version)).value
        return (await store.create(ledger_id, metadata)).value

    @operation
    async def close_unrecoverable(self, ledger_id: int, lost: Collection[str], *, dry_run: bool = False) -> int | None:
        """Close a ledger at its last entry outside the `lost` bookies, and return that entry's id. Prefer `losses`.

        Returns None if ordinary recovery can close the ledger. Raises `IllegalOpError` if a lost bookie is running.
        """
        client = self._context.client
        closed = await close_unrecoverable(self._driver, client.context, ledger_id, bookie_ids(lost), dry_run=dry_run)
        return None if closed is None else closed.last_entry_id

    @operation
    async def rename_bookie(
        self,
        old: str,
        new: str,
        *,
        updates_per_second: int = 5,
        concurrent_reads: int = 25,
        limit: int | None = None,
        dry_run: bool = False,
        progress: ProgressCallback = ignore,
    ) -> Renamed:
        """Replace a bookie's id in the metadata of all ledgers, or of the first `limit`. No entries are copied.

        Use this only for a bookie that kept its data under a new id. For a lost bookie, use `repair.recover`.
        """
        for name, value in ("the rate", updates_per_second), ("the reads", concurrent_reads), ("the limit", limit):
            check_range(name, 1 if value is None else value, 1)
        pace = RateLimit(self._context.runtime, updates_per_second)
        ids = bookie_id(old), bookie_id(new)
        if old == new:
            raise IncorrectParameterError(f"the bookie id is {old} before and after: there is nothing to update")
        renaming = Renaming(self._driver, *ids, pace=pace, at_once=concurrent_reads, dry_run=dry_run)
        return await renaming.run(
            limit,
            lambda so_far: progress(Progress("reading ledgers", so_far.issued, limit, f"updated={so_far.updated}")),
        )


@contextmanager
def _explained(bookie: str) -> Iterator[None]:
    """Give cookie errors the wording of Java's shell."""
    try:
        yield
    except CookieNotFound:
        raise CookieNotFound(f"Cookie not found for bookie '{bookie}'") from None
    except CookieExists:
        raise CookieExists(f"Cookie already exist for bookie '{bookie}'") from None
