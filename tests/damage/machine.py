"""Runs one bookie in this process on real files, with a copy of the metadata and a stand-in for the other replicas."""

import asyncio
import errno
import os
from contextlib import asynccontextmanager
from dataclasses import dataclass
from unittest.mock import patch

from bookkeeper.bookie.bookie import Bookie
from bookkeeper.metadata.stores.memory import MemoryStore
from bookkeeper.metadata.stores.records.store import PERMANENT, Table
from bookkeeper.runtime.disk.files import RealFile, RealFiles
from bookkeeper.runtime.real import RealRuntime
from tests.support.bookie import METADATA_URI, bookie_config, entry

SETTINGS = {
    "compactionPunchHoles": True,
    "flushInterval": 3_600_000,
    "gcWaitTime": 3_000_000,
    "journalMaxBackups": 1,
    "dbStorage_reservedSpaceMb": 1,
    "localScrubRateLimit": 0,
    "numReadWorkerThreads": 1,
    "packedFencesThreshold": 1,
    "persistBookieStatusEnabled": True,
}
BLOCK = 4096


@dataclass
class Ledger:
    """The writes to a ledger that the bookie has acknowledged."""

    entries: int = 0
    fenced: bool = False


def content(ledger_id, entry_id):
    return entry(ledger_id, entry_id, b"<%d %d>" % (ledger_id, entry_id) * 30)


class _File(RealFile):
    """Fails reads of a bad block, and writes that would have to read it first."""

    def __init__(self, path, mode, bad_blocks):
        super().__init__(path, mode)
        self._bad = bad_blocks.get(os.fstat(self._fd).st_ino)

    def _access(self, offset, size):
        if self._bad is not None and offset < self._bad + BLOCK and self._bad < offset + size:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def pread(self, size, offset):
        self._access(offset, size)
        return super().pread(size, offset)

    def pwrite(self, data, offset):
        self._access(offset, len(data))
        super().pwrite(data, offset)


class BadSectorFiles(RealFiles):
    def __init__(self):
        self._bad_blocks = {}
        self._held = []  # open, so that their inode numbers are not reused

    def open(self, path, mode="r"):
        return _File(path, mode, self._bad_blocks)

    def break_sector(self, path, offset):
        self._held.append(RealFile(str(path), "r"))
        self._bad_blocks[os.stat(path).st_ino] = offset - offset % BLOCK


class Machine(RealRuntime):
    def __init__(self, home, engine, ledgers, metadata=()):
        super().__init__()
        self.files = BadSectorFiles()
        self.home = home
        self.ledgers = ledgers
        self.peers_up = asyncio.Event()
        self._engine = engine
        self._store = self.services[METADATA_URI] = MemoryStore(self)
        self._store.transact(lambda tx: [tx.put(*record) for record in metadata])

    def settle_memory(self):
        """Keep the garbage collector as it is: this process starts thousands of bookies."""

    def background_sync(self):
        """Sync on a thread, because closing a kernel AIO context blocks each stop for tens of milliseconds."""

    def metadata(self):
        """The records that outlive the bookie's session."""
        records = ((topic, record) for topic in Table for record in self._store.records(topic).values())
        return [(topic, record.key, record.data) for topic, record in records if record.session == PERMANENT]

    async def start(self, **settings):
        @asynccontextmanager
        async def open_peers(*_):
            await self.peers_up.wait()
            yield _Peers(bookie.metadata.ledgers, self.ledgers)

        config = bookie_config(self.home, ledgerStorageClass=f"{self._engine}LedgerStorage", **SETTINGS, **settings)
        bookie = Bookie(self, config, open_peers=open_peers)
        with patch("bookkeeper.bookie.storage.gc.ledgers.SESSION_TIMEOUTS", 0):  # collect deleted ledgers at once
            await bookie.start()
        return bookie


class _Peers:
    """Replicas that hold every acknowledged entry."""

    def __init__(self, store, ledgers):
        self._store = store
        self._ledgers = ledgers

    async def recover(self, found):
        ledger_id = found.value.ledger_id
        closed = found.value.close(self._ledgers[ledger_id].entries - 1, 0)
        return (await self._store.write(ledger_id, closed, found.version)).value

    async def fetch_batch(self, metadata, first, last):
        return {entry_id: content(metadata.ledger_id, entry_id) for entry_id in range(first, last + 1)}

    async def fetch(self, metadata, entry_id):
        return content(metadata.ledger_id, entry_id)
