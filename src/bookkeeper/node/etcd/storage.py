"""The files of a node's etcd member, in `DIR/etcd`.

machine.json        the machine's cluster, its member, and the other machines
data-ID/            etcd's data directory, named after the member's id
former/             the data of the last member that was given up without a successor
forming/            the work of an unfinished `cluster create` or `cluster recover`
reserved-space      disk space that is released when the disk fills

Writing `machine.json` commits every change: a data directory that it does not name is never run.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from ...errors import ConfigurationError
from ...record_format import RecordFormat, Style
from ...runtime import Files
from ..addresses import Address
from ..directory import NodeDirectory
from ..join_file import JoinFile


@dataclass(frozen=True)
class MachineRecord:
    """A node's knowledge of its cluster, for a start without a quorum."""

    cluster: str
    host: str
    generation: int = 0
    member: int = 0
    """The id of this machine's member, or 0."""
    hosts: tuple[str, ...] = ()
    """The cluster's machines, voters first."""
    states: dict[str, str] = field(default_factory=dict)
    """The state of each machine. A recovery takes them from here, because backups omit them."""
    cluster_version: tuple[int, ...] = ()
    member_version: tuple[int, ...] = ()
    """The version of etcd that last served from the member's data, or () if none has."""
    surroundings: str | None = None
    """A digest of the machine and network in which the node has last proved its identity."""
    addresses: dict[str, Address] | None = None
    """The addresses that moved machines have published."""


RECORD = RecordFormat(
    MachineRecord,
    "machine record",
    Style.CHECKSUMMED,
    ConfigurationError,
    optional=["surroundings", "addresses"],
    remedy="upgrade if a newer release wrote it; otherwise delete it, and the machine gets a new etcd member",
)


class MemberStorage:
    """Methods block, and raise `OSError`. The constructor only reads, and also raises `ConfigurationError`."""

    def __init__(self, files: Files, directory: NodeDirectory, join: JoinFile) -> None:
        self._files = files
        self.path = directory.etcd
        self.former = self.path / "former"
        self._file = str(directory.machine_record)
        self.record = MachineRecord(join.cluster, join.host, hosts=join.hosts)
        self._stored: MachineRecord | None = None
        self.is_bound = files.exists(self._file)
        """Whether the record is written. A start with another machine's join file must not claim an empty directory."""
        if self.is_bound:
            self.record = self._stored = RECORD.decode(files.read_bytes(self._file), self._file)
        if (self.record.cluster, self.record.host) != (join.cluster, join.host):
            other = "another cluster" if self.record.cluster != join.cluster else f"{self.record.host}, not {join.host}"
            move = ". If its address has changed, keep its join file, and run `bookkeeper cluster move`"
            hint = move if self.record.cluster == join.cluster else ""
            raise ConfigurationError(f"{directory.path} belongs to {other}: correct --join or --dir{hint}")

    def create(self) -> None:
        self.path.mkdir(0o700, exist_ok=True)

    def data_of(self, member: int) -> Path:
        return self.path / f"data-{member:x}"

    @property
    def data(self) -> Path:
        return self.data_of(self.record.member)

    @property
    def has_data(self) -> bool:
        """Whether etcd would resume the member. Without a log, it would join under the same id as if it were new."""
        return self.has_log(self.data)

    @property
    def last_served(self) -> Path:
        """The data that a recovery starts from. A repeated one must not take its own result for the survivor."""
        return self.data if self.record.member_version else self.former

    def has_log(self, data: Path) -> bool:
        log = str(data / "member" / "wal")
        return self._files.exists(log) and any(name.endswith(".wal") for name in self._files.listdir(log))

    def save(self, record: MachineRecord) -> None:
        self.is_bound |= bool(record.member)
        if self.is_bound and record != self._stored:
            self._files.write_atomically(self._file, RECORD.encode(record))
            self._files.fsync_dir(str(self.path.parent))
            self._stored = record
        self.record = record

    def sync_directories(self, member: int) -> None:
        """Make a new member's directories durable, without relying on etcd for that."""
        data = self.data_of(member)
        for path in data / "member" / "snap", data / "member", data, self.path:
            self._files.fsync_dir(str(path))

    def set_aside_unused(self) -> None:
        """Move the data of a member that the record no longer names to `former`."""
        for path in self.path.glob("data-*"):
            if path != self.data:
                self.remove(self.former)
                self._files.rename(str(path), str(self.former))

    def remove(self, path: Path) -> None:
        if self._files.exists(str(path)):
            self._files.remove_tree(str(path))
