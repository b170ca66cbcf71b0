"""Checks a service's listeners and client settings, so that errors appear before it starts. Connects nowhere."""

from __future__ import annotations

from collections.abc import Mapping

from ..bookie.host.identity import identify
from ..config import ServerConfiguration
from ..errors import ConfigurationError
from ..metadata.uri import PULSAR_PREFIX
from ..runtime import Runtime
from ..runtime.key_value import missing_rocksdb
from ..security.exposure import refuse_if_open
from ..security.providers import SaslBookieProvider
from ..security.settings import BookieSecurity, ClientSecurity
from ..types import is_loopback

HTTP_HOST_KEYS = ("httpServerHost", "prometheusStatsHttpAddress")

WITHOUT_DUTIES: Mapping[str, object] = {"autoRecoveryDaemonEnabled": False, "metadataBackupIntervalSec": 0}
"""The settings of a bookie that leaves repairs and backups to other processes."""


async def listen_host(runtime: Runtime, config: ServerConfiguration) -> str:
    """Return the address on which a bookie with these settings listens. It is empty for all interfaces."""
    try:
        return (await identify(runtime, config)).bind_host or ""
    except ConfigurationError:  # the bookie reports that, with an exit code that says whether to try again
        return ""


def with_dependent_defaults(config: ServerConfiguration, host: str) -> ServerConfiguration:
    """Apply the defaults that depend on the bookie's `listen_host` and on its metadata store."""
    defaults: dict[str, object] = {}
    if is_loopback(host):
        defaults |= dict.fromkeys(HTTP_HOST_KEYS, host)
    if (config.metadataServiceUri or "").startswith(PULSAR_PREFIX):
        # Pulsar elects its auditor where ours cannot see it, and a backup would lack Pulsar's own metadata.
        defaults |= WITHOUT_DUTIES
    return with_defaults(config, defaults)


def with_defaults(config: ServerConfiguration, defaults: Mapping[str, object]) -> ServerConfiguration:
    """Return a copy with these values for the settings that were not given."""
    return config.model_copy(update={key: defaults[key] for key in defaults.keys() - config.model_fields_set})


def check_bookie_port(config: ServerConfiguration, host: str) -> None:
    """Raise `ConfigurationError` if the bookie's TLS or SASL settings are invalid, or it would be open at `host`."""
    security = BookieSecurity(config)
    if not config.tlsProviderFactoryClass:
        remedy = "set certsDir (docs/deployments/tls.md) or SASL (docs/deployments/sasl.md)"
    elif security.tls_required:
        remedy = "set tlsClientAuthentication=true"
    else:
        remedy = "set tlsRequired=true with tlsClientAuthentication=true"
    is_allowed = config.allowUnauthenticatedAccess
    refuse_if_open("the bookie", host, is_protected=security.authenticates, is_allowed=is_allowed, remedy=remedy)
    if type(security.provider) is SaslBookieProvider and not config.client_settings().clientAuthProviderFactoryClass:
        raise ConfigurationError(
            "the bookies require SASL, so this one could not repair its data from the others: "
            "set clientAuthProviderFactoryClass (docs/deployments/sasl.md)"
        )


def check_index_library(host: str) -> None:
    """Raise `ConfigurationError` if a bookie that serves other machines would have to keep its index in SQLite."""
    problem = missing_rocksdb()
    if problem is not None and not is_loopback(host):
        raise ConfigurationError(f"a bookie that listens beyond loopback needs RocksDB. {problem}")


def check_http(runtime: Runtime, config: ServerConfiguration) -> None:
    """Raise `ConfigurationError` if the HTTP API or the metrics server is misconfigured, or would be open."""
    if config.httpServerEnabled:
        from ..web.security import secured_server

        secured_server(runtime, config, config.httpServerHost, {})  # loads the tokens and key stores; never started
    elif config.statsProviderClass and config.prometheusStatsHttpEnable:
        from ..web.security import metrics_server

        host = config.prometheusStatsHttpAddress
        metrics_server(runtime, config, host, {}, host_setting="prometheusStatsHttpAddress")


async def check_clients(runtime: Runtime, config: ServerConfiguration) -> None:
    """Raise `ConfigurationError` if autorecovery or self-repair is misconfigured."""
    settings = config.client_settings()
    is_required = config.autoRecoveryDaemonEnabled or config.dataIntegrityChecking
    if not is_required and config.autoRecoveryDaemonEnabled is not None:
        return
    from ..client.placement.placement import check_placement

    try:
        ClientSecurity(config.system_client_settings())
        await check_placement(runtime, settings)
    except ConfigurationError as error:
        if is_required:
            raise
        raise ConfigurationError(
            f"{error}. If another process runs autorecovery, you can set autoRecoveryDaemonEnabled=false instead"
        ) from None


async def checked_for_bookie(runtime: Runtime, config: ServerConfiguration) -> ServerConfiguration:
    """Return a bookie's settings with their dependent defaults, after all checks. Raises `ConfigurationError`."""
    host = await listen_host(runtime, config)
    config = with_dependent_defaults(config, host)
    check_index_library(host)
    check_bookie_port(config, host)
    check_http(runtime, config)
    await check_clients(runtime, config)
    return config
