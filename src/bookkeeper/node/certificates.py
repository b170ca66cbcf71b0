"""Keeps a node's certificate directory in step with the CA of its join file.

    ca.crt      that CA, and during a replacement its predecessor
    tls.key     the node's key and also its chain, so that one rename replaces both
    tls.crt     the chain

It also keeps the issuers of revocable profiles (`security.access`).

The predecessor is trusted only if it was trusted before. No join file, record or backup brings a dropped CA back.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import NoReturn

from cryptography import x509

from ..errors import BookKeeperError, ConfigurationError
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.ca_status import CaStatus, is_exclusive_requested, publish_ca_status
from ..runtime import Runtime
from ..security.access import ISSUERS_FILE
from ..security.certificates import names_host
from ..security.cluster_ca import NODE_NAME, ClusterCa, profile_issuers
from ..security.secret_files import update_secret
from ..security.stores import Identity, as_pem, is_signed_by, load_identity
from ..tls_files import TlsFiles
from .defaults import DAY

log = logging.getLogger(__name__)

CHECK_SECONDS = 5.0
REPORT_SECONDS = 60.0
"""The interval at which an unchanged report is checked, because a restore of the metadata removes it."""

RENEWAL_SECONDS = 60 * DAY
"""The remaining life at which a certificate is renewed."""

Connect = Callable[[], AbstractAsyncContextManager[MetadataDriver]]


class NodeCertificates:
    """Issues and renews the certificate of the machine at `address`, which also advertises `names`.

    `load` reads the CA from its join file.
    """

    def __init__(
        self, runtime: Runtime, path: Path, address: str, load: Callable[[], ClusterCa], names: Sequence[str] = ()
    ) -> None:
        self.path = path
        self._runtime = runtime
        self._address = address
        self._names = names
        self._load = load
        self._files = TlsFiles.in_directory(path)
        self._ca: ClusterCa | None = None
        self._exclusive = True
        self._problems: dict[str, str] = {}

    def etcd_flags(self) -> list[str]:
        """Return the flags with which etcd demands a certificate from clients, and a node's certificate from peers."""
        ca, _, key = self._files
        flags = (f"cert-file={key}", f"key-file={key}", f"trusted-ca-file={ca}", "client-cert-auth")
        both = [f"--{side}{flag}" for side in ("", "peer-") for flag in flags]
        return [*both, f"--peer-cert-allowed-cn={NODE_NAME}"]

    def refresh(self) -> None:
        """Read the join file, and update the directory. Blocks, and raises `ConfigurationError` or `OSError`."""
        self._apply(self._load())

    @contextmanager
    def provisional(self, make_room: Callable[[], None]) -> Iterator[Path]:
        """Yield a refreshed copy of the directory, which itself should not change yet. Raises like `refresh`."""
        with ExitStack() as stack:
            try:
                path = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bookkeeper-")))
                if self.path.exists():
                    shutil.copytree(self.path, path, dirs_exist_ok=True)
                NodeCertificates(self._runtime, path, self._address, self._load, self._names).refresh()
            except OSError:  # a full or read-only temporary directory must not prevent a start
                path = self.path
                if self._remaining_seconds(self._identity(), self._load()) <= 0:
                    make_room()
                    self.refresh()
            yield path

    def _apply(self, ca: ClusterCa) -> None:
        trusted, identity = self._trusted(), self._identity()
        predecessors = [each for each in trusted if ca.succeeds(each)]
        if ca.certificate not in trusted and not predecessors:
            if identity and any(is_signed_by(bridge, ca.certificate) for bridge in identity.certificates[1:]):
                raise ConfigurationError("the join file's CA was replaced: use this machine's newest join file")
            if self._ca is not None and ca.certificate != self._ca.certificate:
                raise ConfigurationError("the join file now has an unrelated CA: put this cluster's join file back")
        self.path.mkdir(0o700, parents=True, exist_ok=True)
        self._exclusive &= not predecessors
        _update(self._files.ca, as_pem([ca.certificate, *predecessors]))
        remaining = self._remaining_seconds(identity, ca)
        has_names = identity is not None and all(names_host(identity.certificates[0], each) for each in self._names)
        try:
            if identity is None or remaining < RENEWAL_SECONDS or not has_names:
                identity = ca.issue_node(self._address, names=self._names)
                _update(self._files.key, identity.key + identity.chain)
                log.info("issued a certificate from CA %s, valid until %s", ca.fingerprint, identity.expires.date())
            _update(self._files.certificate, identity.chain)
            self._keep_issuers(ca, predecessors)
        except OSError as error:
            if remaining <= 0:
                raise
            self._warn("renew the certificate", error.strerror)  # a full disk must not prevent a start
        self._ca = ca

    def _keep_issuers(self, ca: ClusterCa, predecessors: list[x509.Certificate]) -> None:
        """A predecessor's issuer can only be kept, because the join file no longer has its key."""
        path, now = self.path / ISSUERS_FILE, self._runtime.wall_ms() / 1000
        if not any(each.not_valid_before_utc.timestamp() <= now for each in profile_issuers(path, ca.pem)):
            update_secret(path, ca.profile_issuer().chain + as_pem(profile_issuers(path, as_pem(predecessors))))

    def _trusted(self) -> list[x509.Certificate]:
        try:
            return x509.load_pem_x509_certificates(Path(self._files.ca).read_bytes())
        except (FileNotFoundError, ValueError, x509.InvalidVersion):
            return []

    def _identity(self) -> Identity | None:
        try:
            return load_identity(self._files.key, None)
        except ConfigurationError:
            return None

    def _remaining_seconds(self, identity: Identity | None, ca: ClusterCa) -> float:
        """Return how long a certificate can still be used. One that a clock in the future has issued cannot."""
        if identity is None:
            return 0
        leaf, now = identity.certificates[0], self._runtime.wall_ms() / 1000
        fits = is_signed_by(leaf, ca.certificate) and names_host(leaf, self._address)
        return identity.expires.timestamp() - now if fits and leaf.not_valid_before_utc.timestamp() <= now else 0

    async def keep(self, machine: str, connect: Connect, restart: Callable[[], Awaitable[None]]) -> NoReturn:
        """Renew the certificate, follow the join file, and drop a replaced CA when the operator asks for that.

        `restart` must restart every process that accepts certificates, while the other machines serve. etcd reads its
        CAs only at startup, and all servers check a certificate only when its client connects.
        """
        files = asyncio.Lock()
        async with asyncio.TaskGroup() as tasks:  # two, because etcd is unreachable while the certificate is invalid
            tasks.create_task(self._keep_files(files))
            tasks.create_task(self._keep_status(files, machine, connect, restart))
        raise AssertionError("unreachable")

    async def _keep_files(self, files: asyncio.Lock) -> None:
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            try:
                async with files:
                    await asyncio.to_thread(self._refresh_or_renew)
            except (BookKeeperError, OSError) as error:
                self._warn("update the certificates", error)

    def _refresh_or_renew(self) -> None:
        assert self._ca is not None, "refresh comes first"
        try:
            self.refresh()
        except (BookKeeperError, OSError):
            self._apply(self._ca)
            raise

    async def _keep_status(
        self, files: asyncio.Lock, machine: str, connect: Connect, restart: Callable[[], Awaitable[None]]
    ) -> None:
        reported, due = None, 0.0
        while True:
            assert self._ca is not None, "refresh comes first"
            status = CaStatus(self._ca.fingerprint, self._exclusive)
            try:
                if status != reported or not status.exclusive or self._runtime.now() >= due:
                    async with connect() as driver:
                        await publish_ca_status(driver, machine, status)
                        must_drop = not status.exclusive and await is_exclusive_requested(driver, status.ca)
                    reported, due = status, self._runtime.now() + REPORT_SECONDS
                    if must_drop:
                        await self._drop_predecessor(files, status.ca, restart)
                        continue
            except (BookKeeperError, OSError) as error:
                if not status.exclusive:  # otherwise nothing waits for the report, and others log the store's failure
                    self._warn("continue replacing the CA", error)
            await asyncio.sleep(CHECK_SECONDS)

    async def _drop_predecessor(self, files: asyncio.Lock, ca: str, restart: Callable[[], Awaitable[None]]) -> None:
        assert self._ca is not None
        async with files:
            if self._ca.fingerprint != ca:
                return
            await asyncio.to_thread(_update, self._files.ca, self._ca.pem)
        log.info("only CA %s is trusted now; etcd and the bookies restart when it is this machine's turn", ca)
        await restart()
        async with files:
            self._exclusive = self._ca.fingerprint == ca

    def _warn(self, action: str, cause: object) -> None:
        """Log a failure that repeats at every check only once."""
        if self._problems.get(action) != str(cause):
            self._problems[action] = str(cause)
            log.warning("cannot %s, and will keep trying: %s", action, cause)


def _update(name: str, data: bytes) -> None:
    update_secret(Path(name), data)
