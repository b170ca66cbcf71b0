"""The default settings of a node that issues its own certificates: TLS and credentials on every port. No I/O."""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from pathlib import Path

from ..errors import ConfigurationError
from ..tls_files import TlsFiles

log = logging.getLogger(__name__)

LISTENERS = "SASL_SSL://:9092"

TOKENS_NEED_PROFILE = "with a join file, HTTP clients need TLS and a profile even if they have a token"

_TOKEN_KEYS = ("httpServerAdminTokenPath", "httpServerReadOnlyTokenPath")
_CERTIFICATE_KEYS = ("httpServerTlsEnable", "httpServerTlsClientAuthentication")

_LISTENER = re.compile(r"([^\s,]+)://([^\s,]*):[0-9]+")
_ON_ALL_INTERFACES = re.compile(r"(?<=://)(0\.0\.0\.0|\[::\]|)(?=:[0-9])")


def secure_settings(certificates: Path, address: str, given: Mapping[str, str], *, broker: bool) -> dict[str, str]:
    """Return the user's settings on top of the secure defaults. Raises `ConfigurationError`."""
    given = {key: value for key, value in given.items() if value}  # an unset variable must not turn a default off
    defaults = {"certsDir": str(certificates)}
    for key in ("certsDir", "profileFile"):
        if key in given and given[key] != defaults.get(key):
            raise ConfigurationError(
                f"a node with a join file issues its own certificates, but its settings have {key}: remove that, or "
                "unset BOOKIE_CONF if it names a profile"
            )
    if broker:
        listeners, host = given.get("broker.listeners", LISTENERS), address.strip("[]")
        defaults |= {
            "broker.listeners": listeners,
            "broker.advertised.listeners": _ON_ALL_INTERFACES.sub(f"[{host}]" if ":" in host else host, listeners),
            "broker.ssl.keystore.location": TlsFiles.in_directory(certificates).key,
            "broker.authorizer.class.name": "StandardAuthorizer",
        }
    if overridden := token_only_settings(given):
        log.warning("%s: remove %s", TOKENS_NEED_PROFILE, " and ".join(overridden))
    return defaults | given | dict.fromkeys(overridden, "true")


def token_only_settings(given: Mapping[str, str]) -> list[str]:
    """Return the settings that would let a token alone admit someone, whom revoking a profile would not shut out."""
    if not any(map(given.get, _TOKEN_KEYS)):
        return []
    return [key for key in _CERTIFICATE_KEYS if given.get(key, "true").lower() != "true"]


def advertised_names(settings: Mapping[str, str], hostname: str) -> list[str]:
    """Return the hosts that a broker with these settings gives to its clients. Raises `ConfigurationError`."""
    bound, advertised = (
        {name.upper(): host.strip("[]") for name, host in _LISTENER.findall(settings.get(key, ""))}
        for key in ("broker.listeners", "broker.advertised.listeners")
    )
    names = [hostname if host in ("", "0.0.0.0", "::") else host for host in (bound | advertised).values()]
    if foreign := [name for name in names if not name.isascii()]:
        raise ConfigurationError(f"a certificate cannot name the listener {foreign[0]}: write it in its xn-- form")
    return [*dict.fromkeys(names)]
