"""The secret file with which a machine joins a cluster. It cannot form one."""

from __future__ import annotations

import importlib.util
import ipaddress
import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path

from ..errors import ConfigurationError
from ..record_format import RecordFormat, Style
from ..security.cluster_ca import ClusterCa
from ..security.secret_files import read_bytes, require_private, write_secret
from ..version import install_hint
from .addresses import Address, Addresses, address_of, merged

URI_HOSTS = 5
"""The most machines in a URI. A client must find a voter among them within one timeout."""

SCOPE = "/ledgers"
"""The prefix of the cluster's keys in etcd."""

_LABEL = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"


@dataclass(frozen=True)
class JoinFile:
    """One machine's name, its cluster's machines, and the cluster's CA with its key."""

    cluster: str
    """An id that outlasts a recovery and a replacement of the CA."""
    host: str
    hosts: tuple[str, ...]
    """The cluster's machines when the file was written, voters first."""
    etcd_port: int
    """The port for etcd's clients on every machine. Its peers use the next one."""
    ca: str = field(repr=False)
    addresses: dict[str, Address] | None = None
    """The machines that have moved. Release 0.5.0 refuses a file with this field."""

    @staticmethod
    def read(path: Path) -> JoinFile:
        """Read and check a file. Raises `ConfigurationError`."""
        if (join := FORMAT.decode_or_none(read_bytes(str(path), "join file"))) is None:  # a cause could quote the key
            raise ConfigurationError(f"{path} is no join file, is damaged, or is from a newer release: {FORMAT.remedy}")
        require_private(path, "join file")
        ClusterCa.decode(join.ca, str(path))
        return join

    def write(self, path: Path, *, replace: bool = False) -> None:
        """Write a file that only this user can read. Raises `OSError`."""
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        write_secret(path, FORMAT.encode(self), replace=replace)

    def authority(self) -> ClusterCa:
        return ClusterCa.decode(self.ca, "the join file")

    @property
    def address(self) -> str:
        return self.address_of(self.host)

    def address_of(self, host: str) -> str:
        return address_of(host, self.addresses)

    def knowing(self, addresses: Addresses | None) -> JoinFile:
        """Return a copy that also has these addresses, unless its own are newer."""
        return replace(self, addresses=merged(self.addresses, addresses))

    @property
    def uri(self) -> str:
        return self.uri_of(self.hosts)

    def uri_of(self, hosts: Iterable[str]) -> str:
        members = [f"{self.address_of(host)}:{self.etcd_port}" for host in hosts]
        return f"etcd://{';'.join(members[:URI_HOSTS])}{SCOPE}"

    def peer_url(self, address: str) -> str:
        return f"https://{address}:{self.etcd_port + 1}"

    def path_in(self, directory: Path) -> Path:
        """Return this file's path in a directory. Raises `ConfigurationError` if that would replace another secret."""
        path = directory / f"{self.host}.join"
        if path.exists():
            found = FORMAT.decode_or_none(read_bytes(str(path), "join file"))
            if found is None or (found.cluster, found.ca) != (self.cluster, self.ca):
                raise ConfigurationError(f"{path} exists, and has another cluster or CA: move it away, or pass --out")
        return path


FORMAT = RecordFormat(
    JoinFile,
    "join file",
    Style.CHECKSUMMED,
    ConfigurationError,
    optional=["addresses"],
    closed=True,
    remedy="copy the file from `bookkeeper cluster create` or `invite` unchanged",
)


def require_driver() -> None:
    """Raise `ConfigurationError` unless the extra for etcd is installed."""
    if importlib.util.find_spec("grpclib") is None:
        raise ConfigurationError(f"a cluster with join files needs the package grpclib: {install_hint('etcd')}")


def check_host(text: str) -> str:
    """Return a machine's name or IPv4 address in lower case. Raises `ConfigurationError`."""
    host = text.lower()
    try:
        is_valid = not ipaddress.IPv4Address(host).is_unspecified
    except ValueError:
        is_name = re.fullmatch(rf"{_LABEL}(\.{_LABEL})*", host) and not host.rpartition(".")[2].isdigit()
        is_valid = bool(is_name) and len(host) <= 240
    if not is_valid:
        raise ConfigurationError(f"{text!r} is no host name or IPv4 address: name the machine without a port")
    return host


def loopback_address(host: str) -> str | None:
    """Return the loopback address that a machine is named by, as in a practice cluster on one computer."""
    return "127.0.0.1" if host == "localhost" else host if re.fullmatch(r"127(\.\d+){3}", host) else None
