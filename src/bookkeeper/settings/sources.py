"""Reads settings from a file (`conf`, else BOOKIE_CONF), then from the variables PULSAR_PREFIX_<key> and BK_<key>."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from ..config import BOOKIE_KEYS, ServerConfiguration
from ..errors import ConfigurationError
from ..properties import Properties, read_text
from ..security.profiles import warn_if_shared
from ..tls_files import PROFILE_HEADER
from .security import ignored_security_settings, refuse_ignored

NODE_HEADER = "# Written at every start of the node. To change a setting, use its --conf or --set."
"""The first line of the settings files in a node's directory."""

NODE_IGNORED = "# Security: "
"""Starts a comment with which release 0.7.0 reports an ignored security setting there, for `config check`."""

_NOT_OF_A_BOOKIE = ("node.conf", "autorecovery.conf")


class SettingsSources:
    """The settings file and environment variables, read once. Raises `ConfigurationError`."""

    def __init__(self, conf: Path | None) -> None:
        name = conf or os.environ.get("BOOKIE_CONF")
        self.path = Path(name) if name else None
        self.text = read_text(self.path) if self.path else ""
        if self.text.lstrip().startswith("{") and '"bootstrap.servers"' in self.text:
            raise ConfigurationError(f"{self.path} is a Kafka profile: commands need a native one, NAME.profile")
        file = Properties(os.environ).parse(self.text, self.path)
        self.file = file.values()
        if self.path and PROFILE_HEADER in self.text:
            warn_if_shared(self.path)
        self.properties = file.overridden(ServerConfiguration.environment_definitions(os.environ))
        self.values = self.properties.values()
        self._checked = False

    @property
    def empty(self) -> bool:
        """Whether there is neither a settings file nor an environment variable that is a setting."""
        return self.path is None and not self.values

    @property
    def is_of_node(self) -> bool:
        """Whether a node has written the settings file."""
        return self.text.startswith(NODE_HEADER)

    def ignored_security(self, *, for_node: bool = False) -> list[str]:
        """Describe the security settings without effect. A file that a node has written lists the node's own."""
        if self.is_of_node:
            return [line.removeprefix(NODE_IGNORED) for line in self.text.splitlines() if line.startswith(NODE_IGNORED)]
        return ignored_security_settings(self.properties, os.environ, of_node=for_node)

    def refuse_ignored_security(self) -> None:
        """Raise `ConfigurationError` if a security setting has no effect. Every server calls this before it starts."""
        refuse_ignored(self.ignored_security())

    def require_one_bookie(self) -> None:
        """Raise `ConfigurationError` for a file of a node that does not describe one of its bookies."""
        if self.path and self.path.name in _NOT_OF_A_BOOKIE and self.is_of_node:
            raise ConfigurationError(
                f"{self.path} has the settings that a node's processes share, but this command works on one bookie: "
                f"pass --conf {self.path.with_name('bookie-1.conf')}, then bookie-2.conf and so on"
            )

    def relocated(self) -> list[str]:
        """Return the cluster, address and directory keys for which environment variables override the settings file."""
        aliases = {"journalDirectories": "journalDirectory", "metadataServiceUri": "zkServers"}
        named = [key for key in BOOKIE_KEYS if key in self.file or aliases.get(key) in self.file]
        return [key for key in named if self.values.get(key) != self.file.get(key)]

    def resolve(self, **overrides: Any) -> ServerConfiguration:
        """Return the bookie settings with the non-None `overrides` applied. Raises `ConfigurationError`."""
        values = self.values | {key: value for key, value in overrides.items() if value is not None}
        if not values.get("metadataServiceUri") and not values.get("zkServers"):
            overrides["metadataServiceUri"] = os.environ.get("BOOKKEEPER_URI", "")
        quiet, self._checked = self._checked, True  # warn about unknown keys only once
        source = str(self.path or "environment")
        return ServerConfiguration.from_properties(self.properties, overrides, source, quiet=quiet)
