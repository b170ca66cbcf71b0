"""Finds the `etcd` program, checks its version, and builds its command line."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ...errors import ConfigurationError
from ...metadata.stores.etcd.following import NAME_PREFIX
from ..join_file import JoinFile, loopback_address

Version = tuple[int, ...]

OLDEST = 3, 4
"""The first release with learners."""

NEEDED_BEFORE: Mapping[Version, Version] = {(3, 6): (3, 5, 26), (3, 7): (3, 6, 11)}
"""The patch releases that etcd's upgrade guides require before a minor release."""

INSTALL = "install it, on Debian with `apt-get install etcd-server && systemctl disable --now etcd`"
VERSION_SECONDS = 60

_WITHHELD = re.compile(r"ETCD_(?!UNSUPPORTED_ARCH).*|NOTIFY_.*|(?i:.*_proxy)")
"""The variables that could open other ports, force a new cluster, or send the peers' connections to a proxy."""


def dotted(version: Version) -> str:
    return ".".join(map(str, version))


@dataclass(frozen=True)
class Program:
    """An installed etcd."""

    path: str
    version: Version
    environment: Mapping[str, str]

    @staticmethod
    def find(environ: Mapping[str, str], timeout: float = VERSION_SECONDS) -> Program:
        """Return the etcd on `PATH`. Blocks, and raises `ConfigurationError`."""
        if (path := shutil.which("etcd", path=environ.get("PATH"))) is None:
            raise ConfigurationError(f"etcd is not on PATH: {INSTALL}")
        clean = {name: value for name, value in environ.items() if not _WITHHELD.fullmatch(name)}
        try:
            done = subprocess.run([path, "--version"], env=clean, capture_output=True, timeout=timeout, check=False)
            output = (done.stdout + done.stderr).decode(errors="replace")
        except (OSError, subprocess.TimeoutExpired) as error:
            output = str(error)
        if not (found := re.search(r"etcd Version: (\d+)\.(\d+)\.(\d+)", output)):
            raise ConfigurationError(f"`{path} --version` printed no version ({output.strip()[:200]}): {INSTALL}")
        if (version := tuple(map(int, found.groups()))) < OLDEST:
            raise ConfigurationError(f"{path} is etcd {dotted(version)}: install {dotted(OLDEST)} or later")
        return Program(path, version, clean)

    def check(self, cluster: Version, last_run: Version = ()) -> None:
        """Raise `ConfigurationError` unless etcd supports this version in a cluster, on data from `last_run`.

        A cluster's version is the minor release that all of its members have reached.
        """
        minor, needed = self.version[:2], NEEDED_BEFORE.get(self.version[:2], ())
        if cluster and minor < cluster:
            remedy = f"etcd cannot be downgraded, so install {dotted(cluster)}"
        elif cluster and minor > (following := (cluster[0], cluster[1] + 1)):
            remedy = f"etcd cannot skip a minor release, so first run {dotted(following)} on all machines"
        elif last_run and last_run < needed:
            remedy = f"first run {dotted(needed)} or a later patch release on all machines"
        else:
            return
        raise ConfigurationError(
            f"{self.path} is etcd {dotted(self.version)}, but the cluster has {dotted(cluster)}: {remedy}"
        )

    def command(
        self,
        join: JoinFile,
        data: Path,
        peers: Mapping[str, str],
        flags: Sequence[str],
        private_port: int = 0,
        former: Iterable[str] = (),
    ) -> list[str]:
        """Return the command for a machine's member. With `private_port`, no other machine can reach it.

        `peers` has the members' addresses by machine. The member also listens on the loopback addresses among its
        `former` ones, because etcd sends no connection for those through the relay.
        """
        interface = "127.0.0.1" if private_port else loopback_address(join.address) or "0.0.0.0"
        port = private_port or join.etcd_port
        for_peers = dict.fromkeys([interface, *filter(None, map(loopback_address, former))])
        return [
            self.path,
            f"--name={NAME_PREFIX}{join.host}",
            f"--data-dir={data}",
            f"--listen-client-urls=https://{interface}:{port}",
            f"--listen-peer-urls={','.join(f'https://{each}:{port + 1}' for each in for_peers)}",
            f"--advertise-client-urls=https://{join.address}:{join.etcd_port}",
            f"--initial-advertise-peer-urls={join.peer_url(peers[join.host])}",
            f"--initial-cluster={','.join(f'{NAME_PREFIX}{host}={join.peer_url(at)}' for host, at in peers.items())}",
            "--auto-compaction-retention=5m",
            "--snapshot-count=10000",
            "--heartbeat-interval=200",  # the longest that the default election timeout allows; it saves idle CPU time
            "--pre-vote=true",  # a member that returns from a partition does not depose the leader
            "--strict-reconfig-check=false",  # it refuses a learner while a voter is down; `membership` checks instead
            "--enable-grpc-gateway=false",
            "--logger=zap",
            "--log-level=warn",
            # A peer's source address differs from its name behind NAT, or if it has several interfaces.
            f"--{'experimental-' if self.version < (3, 6) else ''}peer-skip-client-san-verification",
            *flags,
        ]
