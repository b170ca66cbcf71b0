"""Lists, creates and deletes single records, for changes that depend on nothing that the caller has read."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from ...errors import NoSuchRecord, RecordNotEmpty, RecordRefused
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Delete, RecordTree, parent_of
from ...runtime.concurrency import AT_ONCE


async def child_names(tree: RecordTree, directory: str, *, fresh: bool = False) -> Sequence[str]:
    """Return the names of a record's children in ascending order. A missing record has none."""
    listing = await tree.children(directory, fresh=fresh)
    return () if listing is None else listing.names


async def child_paths(tree: RecordTree, directory: str, *, fresh: bool = False) -> list[str]:
    """Like `child_names`, but return whole paths."""
    names = await child_names(tree, directory, fresh=fresh)
    return [f"{directory}/{name}" for name in names]


async def create_if_missing(tree: RecordTree, path: str, data: bytes = b"") -> None:
    """Create a record and its missing ancestors. An existing record stays as it is."""

    async def create(tx: TreeTransaction) -> None:
        tx.make(path, data)

    await transact(tree, create)


async def create_new(tree: RecordTree, path: str, data: bytes) -> bool:
    """Create a record, and its directory if necessary. Raises `RecordExists` if the record exists already.

    Return whether the directory was missing, for a caller that has extra work to do once for each new directory.
    """
    try:
        await tree.create(path, data)
    except NoSuchRecord:  # the directory is missing; not checking that first usually saves a request
        await create_if_missing(tree, parent_of(path))
        await tree.create(path, data)
        return True
    return False


async def delete_if_present(tree: RecordTree, path: str) -> None:
    """Delete a record unless it is gone already. Raises `RecordNotEmpty`."""
    with suppress(NoSuchRecord):
        await tree.delete(path)


async def delete_if_empty(tree: RecordTree, directory: str) -> None:
    """Delete a record unless it is gone already or has children."""
    with suppress(RecordNotEmpty):
        await delete_if_present(tree, directory)


async def delete_each(tree: RecordTree, deletions: Sequence[Delete]) -> None:
    """Delete records in order and in few transactions, skipping those whose deletion the store refuses.

    One refusal fails a whole transaction, so its two halves are then tried separately.
    """
    if not deletions:
        return
    fits_one_transaction = len(deletions) <= AT_ONCE and tree.limits.fits(deletions)
    if fits_one_transaction:
        with suppress(RecordRefused):
            await tree.commit(deletions)
            return
    if len(deletions) > 1:  # a single deletion that has failed is skipped
        half = len(deletions) // 2
        await delete_each(tree, deletions[:half])
        await delete_each(tree, deletions[half:])


async def delete_paths(tree: RecordTree, paths: Sequence[str]) -> None:
    """Like `delete_each`, for records of any version."""
    await delete_each(tree, [Delete(path) for path in paths])
