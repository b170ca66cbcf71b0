"""The settings loader of all commands.

Settings come from a file (`--conf` or `--profile`, else BOOKIE_CONF), then from variables PULSAR_PREFIX_<key> and
BK_<key>, then from options. The later source wins, key by key, so `--uri` never discards the credentials in the file.
For commands that are clients of a cluster, BOOKKEEPER_PROFILE takes the place of BOOKIE_CONF and BOOKKEEPER_URI.

BOOKKEEPER_URI is the default for `--uri`. It yields to the address in the settings when `--conf` is typed, and always
for commands that act as one bookie. Typer does not read either variable, because it would pass them on as if typed.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any

import typer

from ..config import ADDRESS_KEYS, ClientConfiguration, ServerConfiguration, StoreSettings
from ..errors import ConfigurationError
from ..metadata.uri import configured_service_uri, parse_service_uri
from ..security import jaas
from ..settings.sources import SettingsSources
from .output import EXIT_USAGE, fail, failing_on, print_notice

CONF_HELP = "Settings file (bk_server.conf). Default: BOOKIE_CONF. Variables BK_<key> override its keys."
ConfOption = Annotated[Path | None, typer.Option("--conf", "-c", "-conf", metavar="FILE", help=CONF_HELP)]
CLIENT_HELP = (
    "Profile or settings file. Default: BOOKKEEPER_PROFILE, else BOOKIE_CONF. Variables BK_<key> override its keys."
)
ProfileOption = Annotated[
    Path | None, typer.Option("--conf", "--profile", "-c", "-conf", metavar="FILE", help=CLIENT_HELP)
]
UriOption = Annotated[
    str | None,
    typer.Option(
        "--uri",
        "-u",
        "-uri",
        help="Metadata service URI, such as zk://host:2181/ledgers or sqlite:///path/meta.db. "
        "Default: from --conf, else BOOKKEEPER_URI, else the other settings.",
    ),
]


class Sources(SettingsSources):
    """A command's settings file and environment variables. Invalid settings end the command with `exit_code`."""

    def __init__(self, conf: Path | None, exit_code: int = EXIT_USAGE) -> None:
        self._exit_code = exit_code
        with failing_on(ConfigurationError, exit_code):
            super().__init__(conf)

    def load(self, **overrides: Any) -> ServerConfiguration:
        """Return the bookie settings with the non-None `overrides` applied. Ends the command if they are invalid."""
        with failing_on(ConfigurationError, self._exit_code):
            return self.resolve(**overrides)


@dataclass(frozen=True)
class ClusterOptions:
    """The cluster that a command works on, and its settings. Every method ends the command on invalid settings."""

    uri: UriOption = None
    conf: ProfileOption = None

    @cached_property
    def sources(self) -> Sources:
        return Sources(self._file)

    @property
    def _file(self) -> Path | None:
        return self.conf or (Path(name) if (name := os.environ.get("BOOKKEEPER_PROFILE")) else None)

    @property
    def explicit(self) -> bool:
        """Whether the command line names the cluster."""
        return bool(self.uri or (self.conf and _address_in(self.sources.file)))

    def settings(self, **overrides: Any) -> ServerConfiguration:
        """Return all settings with the non-None `overrides` applied. A metadata service URI is not required."""
        if self.uri == "":  # usually an unset shell variable: do not fall back to another cluster
            fail("--uri is empty: pass a metadata service URI, or omit the option", EXIT_USAGE)
        default = None if self._file else os.environ.get("BOOKKEEPER_URI")
        return self.sources.load(**{"metadataServiceUri": self.uri or default or None, **overrides})

    def client_settings(self, **overrides: Any) -> ClientConfiguration:
        """Return the client settings with `overrides` applied. Unsupported security settings are refused."""
        with failing_on(ConfigurationError):
            return self.settings(**overrides).client_settings()

    def client_values(self) -> dict[str, str]:
        """Return the user's client settings as text for other processes: with secrets, without the metadata URI."""
        self.client_settings()
        keys = ClientConfiguration.model_fields.keys() - set(ADDRESS_KEYS)
        values = {key: value for key, value in self.sources.values.items() if key in keys and value}
        return jaas.settings_in(os.environ) | values  # executors do not inherit BOOKIE_EXTRA_OPTS

    def address(self) -> str:
        """Return the metadata service URI."""
        return self._address

    @cached_property
    def _address(self) -> str:
        try:
            address = configured_service_uri(self.settings())
        except ConfigurationError as error:
            fail(f"{error}; pass --uri or --conf, or set BOOKKEEPER_URI", EXIT_USAGE)
        if self._redirected():
            print_notice(f"warning: BK_* variables replace the metadata service of {self.conf} with {address}")
        return address

    def target(self) -> str:
        """Return a destructive command's metadata URI. Fails if the environment names another cluster than `--conf`."""
        address = self.address()
        if self._redirected() or (self.conf and not self.uri and not _address_in(self.sources.values)):
            fail(
                f"{self.conf} names {_address_in(self.sources.file) or 'no cluster'}, but the environment names "
                f"{address}: choose the cluster with --uri; nothing was changed",
                EXIT_USAGE,
            )
        return address

    def _redirected(self) -> bool:
        """Return whether BK_* environment variables select a different cluster than the `--conf` file does."""
        if self.uri or not self.conf:
            return False
        named = _address_in(self.sources.file)
        return bool(named) and not _same_store(named, _address_in(self.sources.values))


@dataclass(frozen=True)
class SparkClusterOptions:
    """The cluster URI and settings file of the Spark commands, where `--conf` is a Spark setting."""

    uri: Annotated[
        str | None,
        typer.Option(
            "--uri",
            "-u",
            help="Metadata service URI. Default: from --bookie-conf, else BOOKKEEPER_URI, else the other settings.",
        ),
    ] = None
    bookie_conf: Annotated[
        Path | None, typer.Option("--bookie-conf", "--profile", metavar="FILE", help=CLIENT_HELP)
    ] = None

    @cached_property
    def cluster(self) -> ClusterOptions:
        return ClusterOptions(self.uri, self.bookie_conf)


def _address_in(values: dict[str, str]) -> str:
    """Return the metadata service URI that these settings define, or an empty string."""
    settings = StoreSettings.from_mapping({key: values[key] for key in ADDRESS_KEYS if key in values})
    return configured_service_uri(settings) if settings.metadataServiceUri or settings.zkServers else ""


def _same_store(first: str, second: str) -> bool:
    try:
        a, b = parse_service_uri(first), parse_service_uri(second)
    except ConfigurationError:
        return first == second
    return (a.scheme, set(a.hosts), a.path, a.parameters) == (b.scheme, set(b.hosts), b.path, b.parameters)
