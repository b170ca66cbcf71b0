"""A node's directory.

node.json                   what the node has recorded about itself
journal/, ledgers/          the bookies' data, unless the settings name other directories
backups/                    metadata backups
conf/                       the effective settings of each process, rewritten at every start
etcd/, certs/               the etcd member and the certificates of a node with a join file
meta.db                     the metadata store of a lone node
reserved-space              disk space that lets a lone node open that store on a full disk
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from ..administration.backup.directory import newest_backup_ms
from ..errors import ConfigurationError
from ..properties import escape
from ..record_format import RecordFormat, Style
from ..runtime import Files
from ..settings.sources import NODE_HEADER


@dataclass(frozen=True)
class NodeRecord:
    """Written when a node's bookies first serve. A later start takes from it whatever its options leave out."""

    instance_id: str
    bookies: int
    uri: str | None
    """None for the store in the node's own directory."""
    address: str | None


RECORD = RecordFormat(
    NodeRecord,
    "node record",
    Style.LINE,
    ConfigurationError,
    remedy="upgrade if a newer release wrote it; otherwise delete it, and pass --uri and --address again",
)


class NodeDirectory:
    """The files of a node. Methods block, and raise `ConfigurationError` or `OSError`."""

    def __init__(self, files: Files, path: Path) -> None:
        self._files = files
        self.path = path.absolute()
        if "," in str(self.path):
            raise ConfigurationError(f"--dir {self.path}: settings cannot name a path with a comma; choose another")
        self.backups = self.path / "backups"
        self.conf = self.path / "conf"
        self.etcd = self.path / "etcd"
        self.machine_record = self.etcd / "machine.json"
        self.own_store = f"sqlite://{self.path / 'meta.db'}"
        self._record = str(self.path / "node.json")

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Create the directory, and keep other nodes out of it."""
        try:
            self.path.mkdir(0o750, parents=True, exist_ok=True)
            self.conf.mkdir(0o700, exist_ok=True)
            descriptor = os.open(self.conf, os.O_RDONLY)
        except OSError as error:
            raise ConfigurationError(
                f"cannot use --dir {self.path} ({error.strerror}): choose a directory that this user can write"
            ) from None
        try:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise ConfigurationError(f"another node is running in {self.path}: stop it first") from None
            yield
        finally:
            os.close(descriptor)

    def read_record(self) -> NodeRecord | None:
        if not self._files.exists(self._record):
            return None
        return RECORD.decode(self._files.read_bytes(self._record), self._record)

    def write_record(self, record: NodeRecord) -> None:
        self._files.write_atomically(self._record, RECORD.encode(record))

    def has_backups(self) -> bool:
        return newest_backup_ms(self._files, str(self.backups)) is not None

    def write_settings(self, name: str, settings: Mapping[str, str]) -> str:
        """Write a settings file that only this user can read, and return its path.

        The file is overwritten in place, so that a node can still start when its disk is full.
        """
        lines = [NODE_HEADER]
        for key, value in settings.items():
            lines.append(f"{key}={value if key == 'zkAuth' else escape(value)}".replace("${", "${dollar:-$}{"))
        path = self.conf / name
        with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            data = ("\n".join(lines) + "\n").encode()
            file.write(data.ljust(path.stat().st_size, b"\n"))  # a concurrent reader must not see the old end
            file.truncate(len(data))
        return str(path)
