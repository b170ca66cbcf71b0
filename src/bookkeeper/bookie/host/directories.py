"""Lists, creates and checks a bookie's configured directories before any is opened (spec bookie-storage §1).

<journalDirectories[i]>/current/    journal files, VERSION
<ledgerDirectories[i]>/current/     entry logs, marks, DIRTY, BOOKIE_STATUS, VERSION
<indexDirectories[i]>/current/      indexes, VERSION; by default these are in the ledger directories
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from ...config import ServerConfiguration
from ...errors import ConfigurationError
from ...runtime import Files
from ..file_names import current, needs_upgrade

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Directories:
    """A bookie's journal, ledger and index directories, in configured order. The order maps ledgers to directories, so
    it must not change."""

    journal: tuple[str, ...]
    ledger: tuple[str, ...]
    index: tuple[str, ...]
    """The index directories. They are the ledger directories unless `indexDirectories` is set."""

    @classmethod
    def of(cls, config: ServerConfiguration) -> Directories:
        ledger = tuple(config.ledgerDirectories)
        return cls(tuple(config.journalDirectories), ledger, tuple(config.indexDirectories or ledger))

    def applied_to(self, config: ServerConfiguration) -> ServerConfiguration:
        """A copy of `config` with these ledger and index directories."""
        return config.model_copy(update={"ledgerDirectories": list(self.ledger), "indexDirectories": list(self.index)})

    @property
    def all(self) -> tuple[str, ...]:
        """The journal, ledger and index directories, without duplicates."""
        return tuple(dict.fromkeys((*self.journal, *self.ledger, *self.index)))

    @property
    def data(self) -> tuple[str, ...]:
        """The ledger and index directories, each once."""
        return tuple(dict.fromkeys((*self.ledger, *self.index)))

    def ledger_directories_of(self, roots: Collection[str]) -> tuple[str, ...]:
        """The ledger directories whose ledgers may lose data if the directories `roots` fail, given DbLedgerStorage's
        layout. A journal directory affects them all."""
        if len(self.ledger) != len(self.index) or any(root in self.journal for root in roots):
            return self.ledger
        return tuple(
            logs for logs, index in zip(self.ledger, self.index, strict=True) if logs in roots or index in roots
        )

    def places(self, root: str) -> dict[str, int]:
        """Map each role that directory `root` has (journal, ledger, index) to its position among that role's
        directories."""
        lists = {"journal": self.journal, "ledger": self.ledger, "index": self.index}
        return {kind: roots.index(root) for kind, roots in lists.items() if root in roots}

    def prepare(self, files: Files, *, allow_shared_partition: bool) -> None:
        """Create the data subdirectory (`current`) of each configured directory, where it is missing. Blocks.

        Raises `ConfigurationError` for a layout older than 4.1 and, unless allowed, for two journal or two data
        directories on the same file system; `OSError` for a directory that cannot be used.
        """
        for root in self.all:
            path = current(root)
            if files.is_dir(path):
                continue
            if files.is_dir(root) and needs_upgrade(files.listdir(root)):
                raise ConfigurationError(
                    f"{root} holds data of a BookKeeper before 4.1: upgrade it with that release's tools, "
                    "or configure another directory"
                )
            files.makedirs(path)
            files.fsync_dir(root)
        for group, name in (
            (self.data, "ledger and index"),
            (self.journal, "journal"),
        ):
            _check_partitions(files, tuple(group), name, allowed=allow_shared_partition)


def _check_partitions(files: Files, roots: Sequence[str], name: str, *, allowed: bool) -> None:
    seen: dict[int, str] = {}
    for root in roots:
        device = files.disk_usage(current(root)).device
        other = seen.setdefault(device, root)
        if other == root:
            continue
        text = f"{name} directories {other} and {root} are on the same file system"
        if not allowed:
            raise ConfigurationError(f"{text}: move one, or set allowMultipleDirsUnderSameDiskPartition=true")
        log.warning("%s", text)
