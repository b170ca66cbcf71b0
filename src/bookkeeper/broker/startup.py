"""Loads and checks a broker's settings together with the cluster's, for `broker`, `node` and `config check`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from ..config import ServerConfiguration
from ..properties import Properties, read_text
from ..runtime import Runtime
from ..security.exposure import ALLOW_UNAUTHENTICATED
from ..settings.security import BROKER_KEYS, refuse_ignored, repeated_security_settings
from ..streams.brokers import Endpoint
from ..topics.acls import AUTHORIZER_ADVICE
from ..types import is_loopback
from ..web.messages import Handler
from ..web.security import metrics_server
from ..web.server import AdminServer
from .config import BrokerConfiguration, check_listeners


def read_properties(path: Path, environ: Mapping[str, str]) -> dict[str, str]:
    """Read a broker's file. Raises `ConfigurationError`, also if one of its lines defeats a later security setting."""
    properties = Properties(environ).parse(read_text(path), path)
    refuse_ignored(list(repeated_security_settings(properties, BROKER_KEYS)))
    return properties.values()


def configure(values: Mapping[str, str], settings: ServerConfiguration) -> BrokerConfiguration:
    """Build a broker's settings, with the defaults that the cluster's `settings` give. Raises `ConfigurationError`."""
    is_allowed = values.get(ALLOW_UNAUTHENTICATED) or settings.allowUnauthenticatedAccess
    return BrokerConfiguration.from_mapping({**values, ALLOW_UNAUTHENTICATED: is_allowed}, certs_dir=settings.certsDir)


def check_ports(runtime: Runtime, config: BrokerConfiguration, settings: ServerConfiguration) -> None:
    """Raise `ConfigurationError` if a listener or `metrics.address` would be open to other machines."""
    check_listeners(config)
    if config.metrics_address:
        http_server(runtime, config, settings, {})  # loads the tokens and key stores; never started


def http_server(
    runtime: Runtime, config: BrokerConfiguration, settings: ServerConfiguration, handlers: Mapping[str, Handler]
) -> AdminServer:
    """Return the server for `metrics.address`, with the tokens and TLS of `settings`. Raises `ConfigurationError`."""
    settings = settings.model_copy(update={"allowUnauthenticatedAccess": config.allow_unauthenticated_access})
    host = metrics_endpoint(config).host
    return metrics_server(runtime, settings, host, handlers, {"/ready", "/heartbeat"}, host_setting="metrics.address")


def metrics_endpoint(config: BrokerConfiguration) -> Endpoint:
    host, _, port = config.metrics_address.rpartition(":")
    return Endpoint(host.strip("[]"), int(port))


def changed_defaults(config: BrokerConfiguration, settings: ServerConfiguration) -> Iterator[str]:
    """Describe what this broker does differently from one of release 0.7.0, apart from refusing its settings."""
    if config.authorizer_class_name is None:
        yield (
            "the broker does not start if `bookkeeper acl list` shows any ACLs: then remove them, or set "
            f"{AUTHORIZER_ADVICE}"
        )
    host = config.metrics_address.rpartition(":")[0].strip("[]")
    has_tokens = settings.httpServerAdminTokenPath or settings.httpServerReadOnlyTokenPath
    if config.metrics_address and not is_loopback(host) and (has_tokens or settings.httpServerTlsEnable):
        yield "the broker's metrics need the tokens and TLS of the HTTP API: give them to Prometheus"
