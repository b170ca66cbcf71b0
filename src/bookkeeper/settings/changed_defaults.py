"""Describes the defaults that apply to a bookie's settings, but differ from Java's and from those of release 0.7.0.

A default that prevents the start is not listed here, because its error names the setting to add.
"""

from __future__ import annotations

from collections.abc import Iterator

from ..config import ServerConfiguration
from ..types import is_loopback

_SCRUB_RATE_KEYS = ("localScrubRateLimit", "localScrubRateByBytes")


def changed_defaults(config: ServerConfiguration, host: str) -> Iterator[str]:
    """Yield each such default with the way to keep the former behaviour. `host` is the bookie's listen address."""
    given = config.model_fields_set
    if is_loopback(host) and not config.listeningInterface:
        yield f"the bookie advertises a loopback address, so it listens only on {host}"
    if config.tlsProviderFactoryClass and config.tlsRequired is None:
        yield "tlsRequired=true, so plaintext clients are refused: set tlsRequired=false until they all use TLS"
    if "localScrubInterval" not in given:
        yield "the scrubber verifies all entries once a week: localScrubInterval=0 turns it off"
    elif config.localScrubInterval > 0 and not given.issuperset(_SCRUB_RATE_KEYS):
        rates = ", ".join(f"{key}={getattr(config, key):.0f}" for key in _SCRUB_RATE_KEYS if key not in given)
        yield f"the scrubber has {rates}: the former rates were 60 entries per second and unlimited bytes (0)"
    if config.autoRecoveryDaemonEnabled is None:
        yield "the bookie runs autorecovery unless Java's runs: autoRecoveryDaemonEnabled=false turns it off"
    if "metadataBackupIntervalSec" not in given:
        yield (
            f"the bookie backs the metadata up into {config.ledgerDirectories[0]} unless three other machines take "
            "backups: metadataBackupIntervalSec=0 turns that off"
        )


def changed_http_defaults(given: ServerConfiguration, effective: ServerConfiguration) -> Iterator[str]:
    """Yield the like for the HTTP server. `effective` has the defaults that depend on the bookie's address."""
    has_metrics_server = given.statsProviderClass and given.prometheusStatsHttpEnable and not given.httpServerEnabled
    if not (given.httpServerEnabled or has_metrics_server):
        return
    key = "prometheusStatsHttpAddress" if has_metrics_server else "httpServerHost"
    host = getattr(effective, key)
    has_credentials = given.httpServerAdminTokenPath or given.httpServerReadOnlyTokenPath or given.httpServerTlsEnable
    if host != getattr(given, key):
        yield f"{key}={host}, like the bookie's own address: set {key}=0.0.0.0 to serve other machines"
    elif has_metrics_server and has_credentials and not is_loopback(host):
        yield "the metrics server needs the tokens and TLS of the HTTP API: give them to Prometheus"
