"""What retention, truncation and deletion do about a stream's offloaded files (spec streams §18.3).

- While the files are kept, retention deletes only ledgers whose files it has checked. So no gap follows the archive.
- A file is deleted only if the user has chosen that, its copy is hidden, its archive is allowed, and its footer names
  this cluster and segment. Its index record goes last, so an interrupted deletion is finished by the next one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from itertools import takewhile

from .archive.errors import ArchiveError, OffloadedFilesError
from .archive.layout import FileOwner
from .archive.reading import delete_file, read_identity
from .catalog.offloads import Offloaded, encode_offloaded
from .catalog.streams import LogRecords
from .context import NamespaceContext
from .dlsn import DLSN
from .formats.label import Kind, Label
from .formats.segment import SegmentMetadata, Truncation
from .reading.archived import differs_from_ledger, file_contents, ledger_contents
from .reading.history import History
from .retention.choice import OffloadedFiles
from .segments.tags import issued
from .settings import policy_of

log = logging.getLogger(__name__)

OFFLOADS_PER_RECEIPT = 1000


class StreamFiles:
    """The offloaded files of one stream."""

    def __init__(self, context: NamespaceContext, records: LogRecords, history: History) -> None:
        self._context = context
        self._records = records
        self._name = records.paths.name
        self._history = history
        self._index = history.offloads
        self._settings = context.settings(self._name)

    async def owner(self) -> FileOwner:
        cluster = await self._context.client.context.driver.instance_id()
        if not cluster:
            raise ArchiveError("the cluster has no instance id, which offloaded files need to show whose they are")
        return FileOwner(cluster, self._context.path, self._name)

    async def choice(self) -> OffloadedFiles | None:
        """Return what the stream's policy, or else the namespace's, says about the files."""
        return (await self._settings.policy()).offloaded_files

    async def begins(self, ledgers_begin: DLSN) -> DLSN:
        """Return where readers begin, given the position before which the ledgers are truncated."""
        if not any(ledgers_begin):
            return ledgers_begin
        copies, _ = await self._index.oldest(1)
        if not copies or copies[0].segment.first >= ledgers_begin:
            return ledgers_begin
        return issued([copies[0].segment], copies[0].segment.first)

    # --- retention ---

    async def oldest(self, stays: Callable[[SegmentMetadata], bool] | None) -> list[Offloaded]:
        """Return the oldest retained copies, up to at least one that `stays`; with None, all of them."""
        count = 1
        while True:
            copies, is_all = await self._index.oldest(None if stays is None else count)
            if is_all or stays is None or any(stays(each.segment) for each in copies):
                return copies
            count *= 4

    async def releasable(self, expired: Sequence[SegmentMetadata]) -> list[SegmentMetadata]:
        """Return the oldest of these segments, up to the first whose deletion would leave a gap after the archive."""
        if not expired or not (await self._index.oldest(1))[0]:
            return [*expired]
        copied = {each.segment.ledger_id for each in await self._copies_of(expired)}
        return [*takewhile(lambda each: each.truncation is Truncation.TRUNCATED or each.ledger_id in copied, expired)]

    async def prepare_release(self, segments: Sequence[SegmentMetadata]) -> None:
        """Check the files that are about to become the only copies of these segments. Raises `ArchiveError`."""
        live = [each for each in segments if each.truncation is not Truncation.TRUNCATED]
        if not (live and self._index.was_listed):
            return
        owner = await self.owner()
        for copy in await self._copies_of(live):
            try:
                await self._check_file(copy, owner)
            except ArchiveError as error:
                raise ArchiveError(f"retention keeps the ledgers from segment {live[0].number} on: {error}") from error
        await self.store_receipts(live)

    async def _check_file(self, copy: Offloaded, owner: FileOwner) -> None:
        """A file with our identity was compared with the ledger when it was written. Any other is compared now."""
        runtime = self._context.runtime
        await self._history.check_allowed(copy)
        if await read_identity(runtime, copy) == owner.identity(copy.segment):
            return
        in_file = await file_contents(runtime, copy, keyed=await self._history.keyed())
        in_ledger = await ledger_contents(self._history.store, copy)
        if in_ledger is not None and not in_ledger.equals(in_file):
            raise ArchiveError(f"{differs_from_ledger(copy)}; run `bookkeeper spark offload` with --repair")

    async def store_receipts(self, segments: Sequence[SegmentMetadata]) -> None:
        """Store the receipts from which a restore finds these segments' files."""
        stream = await self._settings.describe(self._records)
        receipts = self._context.receipts(policy_of(stream))
        for start in range(0, len(segments), OFFLOADS_PER_RECEIPT):
            if copies := await self._copies_of(segments[start : start + OFFLOADS_PER_RECEIPT]):
                label = replace(stream, offloads=[encode_offloaded(each).decode() for each in copies])
                await receipts.store(Label(Kind.RECEIPT, self._context.path, [label], []))

    async def _copies_of(self, segments: Sequence[SegmentMetadata]) -> list[Offloaded]:
        return [*(await self._index.load(range(segments[0].number, segments[-1].number + 1))).values()]

    # --- deletion ---

    async def delete_hidden(self) -> None:
        """Delete the files of the hidden copies. Raises `ArchiveError` at the first that must stay.

        The newest goes first. Files of earlier releases, which the user must delete, thus do not hold up later ones.
        """
        incarnation = self._records.incarnation
        async with aclosing(self._index.hidden(incarnation)) as hidden:
            async for copy in hidden:
                await self._delete(copy)
                await self._index.remove(incarnation, copy.segment.number)
                log.info("stream %s: deleted the offloaded file %s", self._name, copy.uri)

    async def _delete(self, copy: Offloaded, *, dry_run: bool = False) -> None:
        await self._history.check_allowed(copy)
        identity = (await self.owner()).identity(copy.segment)
        await delete_file(self._context.runtime, copy, identity, dry_run=dry_run)

    async def check_deletion(self, choice: OffloadedFiles | None) -> OffloadedFiles:
        """Return what the stream's deletion does with its files: `choice`, or else what the policy says.

        Raises `OffloadedFilesError` if there are files and neither decides, or if not all of them could be deleted.
        """
        if not (numbers := await self._index.numbers()):
            return OffloadedFiles.KEEP
        choice = choice or await self.choice()
        if choice is None:
            raise OffloadedFilesError(
                f"stream {self._name} has offloaded files ({len(numbers)}), and deleting it removes the only list of "
                "them. Choose --offloaded-files keep or delete (offloaded_files=...), for this deletion or with "
                "`bookkeeper stream policy` or `bookkeeper topic alter`"
            )
        if choice is OffloadedFiles.DELETE:
            try:
                await self._check_deletable(numbers)
            except ArchiveError as error:
                raise OffloadedFilesError(
                    f"nothing of stream {self._name} was deleted: {error}. `bookkeeper stream info` lists its files. "
                    'To keep them, pass --offloaded-files keep (offloaded_files="keep")'
                ) from error
        return choice

    async def _check_deletable(self, numbers: Sequence[int]) -> None:
        """Try the newest file, and each one that lacks this cluster's name."""
        owner = await self.owner()
        for number in numbers:
            copy = await self._index.record(self._records.incarnation, number)
            if copy is not None and (number == numbers[-1] or owner.file_name(copy.segment) not in copy.uri):
                await self._delete(copy, dry_run=True)
