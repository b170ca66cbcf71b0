"""SSL contexts from Java-style settings, reloaded when their files change."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import ssl
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from ..errors import ConfigurationError
from .access import ISSUER_PREFIX, Holder
from .secret_files import secret

if TYPE_CHECKING:
    from .stores import Identity

log = logging.getLogger(__name__)

VERSIONS = {"TLSv1.2": ssl.TLSVersion.TLSv1_2, "TLSv1.3": ssl.TLSVersion.TLSv1_3}
OBSOLETE_VERSIONS = {"SSLv2Hello", "SSLv3", "TLSv1", "TLSv1.1"}
TLS13_SUITES = {"TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"}

_UNTRUSTED = {2, 7, 18, 19, 20, 21}  # OpenSSL's X509_V_ERR codes
_WRONG_NAME = {62, 64}
_REASONS = {
    "ALERT_CERTIFICATE_REQUIRED": "the peer requires a client certificate",
    "ALERT_CERTIFICATE_EXPIRED": "the peer rejected our certificate as expired: renew it",
    "ALERT_UNKNOWN_CA": "our certificate is not trusted by the peer: add its CA to the peer's trust store",
    "ALERT_BAD_CERTIFICATE": "the peer rejected our certificate, or requires one",
    "ALERT_CERTIFICATE_UNKNOWN": "the peer rejected our certificate",
    "ALERT_PROTOCOL_VERSION": "no TLS version is enabled on both sides",
    "ALERT_HANDSHAKE_FAILURE": "the peer requires a client certificate, or no cipher suite is enabled on both sides",
    "WRONG_VERSION_NUMBER": "the peer sent data that is not TLS",
}


@dataclass(frozen=True)
class TlsOptions:
    """One side's TLS settings. Stores are paths, and a password file wins over a password."""

    key_store: str | None = None
    key_store_password: str | None = field(default=None, repr=False)
    key_store_password_path: str | None = None
    certificate: str | None = None
    """The chain of a PEM key, unless it is in the key's file."""
    trust_store: str | None = None
    """A client without one trusts the system's CAs."""
    trust_store_password: str | None = field(default=None, repr=False)
    trust_store_password_path: str | None = None
    protocols: Sequence[str] = ()
    ciphers: Sequence[str] = ()
    """Java's or OpenSSL's names."""
    verify_hostname: bool = True
    require_client_certificate: bool = False
    request_client_certificate: bool = False
    """Verify a client's certificate if it has one, but also accept clients without."""
    refresh_seconds: float = 0
    """Minimum interval between checks for changed files; 0 disables reloading."""
    profile_issuers: str | None = None
    """A file with the issuers of revocable profiles, which may be missing. The server must then use `Admission`."""

    def identity(self) -> Identity | None:
        """Read the key store, if there is one. Raises `ConfigurationError`."""
        if not self.key_store:
            return None
        from .stores import load_identity

        password = secret(self.key_store_password, self.key_store_password_path)
        return load_identity(self.key_store, password, self.certificate)

    def trusted(self) -> bytes | None:
        """Read the trust store as PEM, if there is one. Raises `ConfigurationError`."""
        if not self.trust_store:
            return None
        from .cluster_ca import profile_issuers
        from .stores import as_pem, load_trusted

        cas = load_trusted(self.trust_store, secret(self.trust_store_password, self.trust_store_password_path))
        return cas + as_pem(profile_issuers(self.profile_issuers, cas)) if self.profile_issuers else cas

    def file_versions(self) -> list[tuple[int, ...]]:
        """A value that changes whenever one of the files does."""
        passwords = (self.key_store_password_path, self.trust_store_password_path)
        paths = (self.key_store, self.certificate, self.trust_store, self.profile_issuers, *passwords)
        return [file_version(path) for path in paths if path]


def file_version(path: str) -> tuple[int, ...]:
    """A value that changes when the file is rewritten or replaced."""
    try:
        status = os.stat(path)
    except (OSError, ValueError):
        return ()
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


class TlsContext:
    """The SSL context for new connections. The constructor raises `ConfigurationError`."""

    def __init__(self, options: TlsOptions, *, server: bool, now: Callable[[], float] = time.monotonic) -> None:
        self.options = options
        self._server = server
        self._now = now
        self._checked_at = now()
        self._versions = options.file_versions()  # before reading, so that a concurrent change is noticed
        self._context, self._expiries, self._holder = _build(options, server)
        self._withdrawals = 0

    def current(self) -> ssl.SSLContext:
        """Reload if that is due. Unusable files, as in the middle of a rotation, leave the old context in use."""
        if 0 < self.options.refresh_seconds <= self._now() - self._checked_at:
            self._checked_at = self._now()
            versions = self.options.file_versions()
            if versions != self._versions:
                try:
                    context, self._expiries, self._holder = _build(self.options, self._server)
                except ConfigurationError as error:
                    log.warning("keeping the previous TLS certificates: %s", error)
                else:
                    self._withdrawals += not {*self._context.get_ca_certs(True)} <= {*context.get_ca_certs(True)}
                    self._context, self._versions = context, versions
                    log.info("reloaded the TLS certificates")
        return self._context

    def holder(self) -> Holder | None:
        """Return this side's profile in the latest result of `current`, if it is a revocable one."""
        return self._holder

    def profile_cas(self) -> set[str]:
        """Return the fingerprints of the CAs whose revocable profiles are trusted."""
        trusted: list[Any] = self.current().get_ca_certs()
        names = (value for each in trusted for part in each["subject"] for _, value in part)
        return {name.removeprefix(ISSUER_PREFIX) for name in names if name.startswith(ISSUER_PREFIX)}

    def withdrawals(self) -> int:
        """Return how many reloads have removed a CA. Earlier connections may belong to peers that are now refused."""
        self.current()
        return self._withdrawals

    def expiries(self) -> dict[str, int]:
        """Of this side's certificate chain and of the CA that issued it; see the function `expiries`."""
        self.current()
        return self._expiries


def expiries(contexts: Iterable[TlsContext]) -> dict[str, int]:
    """When the certificates in use expire, in ms since 1970, by file."""
    found: dict[str, int] = {}
    for context in contexts:
        for path, expiry in context.expiries().items():
            found[path] = min(expiry, found.get(path, expiry))
    return found


async def presented_expiry(client: TlsContext, host: str, port: int, timeout: float) -> int | None:
    """Return when a server's certificate expires, in ms since 1970, or None if the handshake fails."""
    certificate = None
    with suppress(OSError):
        certificate = await _presented(client, host, port, timeout)
    return int(ssl.cert_time_to_seconds(certificate["notAfter"])) * 1000 if certificate else None


@dataclass(frozen=True)
class Rejection:
    reason: str
    has_other_ca: bool


async def rejection(client: TlsContext, host: str, port: int, timeout: float) -> Rejection | None:
    """Return why a client rejects a server's certificate, or None if it accepts it or receives none."""
    with suppress(OSError, UnicodeError):
        try:
            await _presented(client, host, port, timeout)
        except ssl.SSLCertVerificationError as error:
            return Rejection(describe(error), error.verify_code in _UNTRUSTED)
    return None


async def handshake_failure(client: TlsContext, host: str, port: int, timeout: float) -> str:
    """Return why a client gets no certificate that it accepts from a server, or an empty string."""
    try:
        await _presented(client, host, port, timeout)
    except (OSError, UnicodeError) as error:
        return describe(error) if str(error) else "no response"
    return ""


async def _presented(client: TlsContext, host: str, port: int, timeout: float) -> dict[str, str]:
    """Return the fields of a server's certificate. Raises `OSError`."""
    async with asyncio.timeout(timeout) as limit:
        _, writer = await asyncio.open_connection(host, port, ssl=client.current())
    certificate: dict[str, str] = writer.get_extra_info("peercert")
    with suppress(OSError):
        async with asyncio.timeout_at(limit.when()):
            try:
                writer.close()
                await writer.wait_closed()  # or the server may log a failed handshake
            except BaseException:
                writer.transport.abort()
                raise
    return certificate


def _build(options: TlsOptions, server: bool) -> tuple[ssl.SSLContext, dict[str, int], Holder | None]:
    identity, trusted = options.identity(), options.trusted()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in Java, any certificate in the store is an anchor
    if server:
        if identity is None:
            raise ConfigurationError("a TLS server needs a key store")
        if options.require_client_certificate or options.request_client_certificate:
            if trusted is None:
                raise ConfigurationError("verifying client certificates needs a trust store")
            context.verify_mode = ssl.CERT_REQUIRED if options.require_client_certificate else ssl.CERT_OPTIONAL
        context.num_tickets = 0
    else:
        context.check_hostname = options.verify_hostname
        if trusted is None:
            if not options.verify_hostname:
                raise ConfigurationError("TLS without host name verification needs a trust store")
            context.load_default_certs()
    _restrict(context, options)
    try:
        if trusted is not None:
            context.load_verify_locations(cadata=trusted.decode())
        if identity is not None:
            identity.install(context)
    except OSError as error:
        stores = " and ".join(filter(None, (options.key_store, options.trust_store)))
        raise ConfigurationError(f"cannot use {stores}: {describe(error)}") from None
    if identity is not None and identity.expires.timestamp() < time.time():
        log.warning("the certificate for %s expired at %s: peers will reject it", options.key_store, identity.expires)
    times, holder = {}, None
    if identity is not None:
        from .cluster_ca import own_holder

        holder = own_holder(identity)
        times[options.trust_store] = identity.issuer_expires(trusted) if trusted else None
        own = options.certificate or options.key_store
        times[own] = min(filter(None, (identity.chain_expires, times.get(own))))
    return context, {path: int(when.timestamp() * 1000) for path, when in times.items() if path and when}, holder


def _restrict(context: ssl.SSLContext, options: TlsOptions) -> None:
    """Apply the lists of versions and cipher suites. A version for which no suite is listed is disabled."""
    if unknown := set(options.protocols) - VERSIONS.keys() - OBSOLETE_VERSIONS:
        raise ConfigurationError(f"unknown TLS version {min(unknown)}: use TLSv1.2 or TLSv1.3")
    enabled = VERSIONS.keys() & (options.protocols or VERSIONS)
    if options.ciphers:
        if older := [name for name in options.ciphers if name not in TLS13_SUITES and not name.endswith("_SCSV")]:
            _set_tls12_suites(context, older)
        else:
            enabled.discard("TLSv1.2")
        if TLS13_SUITES.isdisjoint(options.ciphers):
            enabled.discard("TLSv1.3")
        elif "TLSv1.3" in enabled and (unlisted := TLS13_SUITES.difference(options.ciphers)):
            log.warning("Python cannot disable single TLS 1.3 suites; still enabled: %s", ", ".join(sorted(unlisted)))
    if not enabled:
        raise ConfigurationError("the TLS protocols and cipher suites allow neither TLSv1.2 nor TLSv1.3")
    context.minimum_version, context.maximum_version = VERSIONS[min(enabled)], VERSIONS[max(enabled)]


def _set_tls12_suites(context: ssl.SSLContext, names: list[str]) -> None:
    context.set_ciphers("ALL:!aNULL:!eNULL")
    known = {cipher["name"] for cipher in context.get_ciphers() if cipher["protocol"] != "TLSv1.3"}
    for name in names:
        if _openssl_name(name) not in known:
            raise ConfigurationError(f"the TLS cipher suite {name} is unknown or insecure: remove it from the list")
    context.set_ciphers(":".join(map(_openssl_name, names)))


def _openssl_name(suite: str) -> str:
    name = re.sub(r"^(TLS|SSL)_(RSA_WITH_)?|WITH_|CBC_|(?<=POLY1305)_SHA256", "", suite)
    return name.replace("AES_", "AES").replace("_", "-")


def client_hello(host: str) -> bytes:
    """Return the first message of a handshake, to which any TLS server responds."""
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=host).do_handshake()
    return outgoing.read()


def describe(error: BaseException) -> str:
    """The cause of a TLS failure, in words for an operator."""
    if isinstance(error, ssl.SSLCertVerificationError):
        detail = error.verify_message.rstrip(".")
        if error.verify_code in _UNTRUSTED:
            return f"the peer's certificate is not trusted ({detail}): add its CA to the trust store"
        if error.verify_code in _WRONG_NAME:
            return f"host name verification failed ({detail}): add the name to the peer's certificate"
        return f"the peer's certificate is invalid: {detail}"
    if isinstance(error, ssl.SSLError) and (reason := getattr(error, "reason", None)):
        known = (text for suffix, text in _REASONS.items() if reason.endswith(suffix))
        return next(known, str(reason).lower().replace("_", " "))
    return str(error) or type(error).__name__
