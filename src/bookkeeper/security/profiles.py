"""The files that connect a client to a secure cluster: our own profile, and the formats of Kafka's clients."""

from __future__ import annotations

import json
import logging
import os
import ssl
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from ..config import StoreSettings
from ..errors import ConfigurationError
from ..properties import escape, read_text
from ..tls_files import PROFILE_HEADER
from .access import ACCESS, Role
from .secret_files import require_private

if TYPE_CHECKING:
    from .cluster_ca import ClusterCa
    from .stores import Identity

log = logging.getLogger(__name__)

S = TypeVar("S", bound=StoreSettings)

ProfilePath = str | os.PathLike[str]


def native_profile(name: str, uri: str, ca: ClusterCa, identity: Identity, role: str = Role.FULL) -> bytes:
    """Return a profile with this key and certificate. Tools such as curl can use it as a PEM file."""
    notice = f"# {name}: a secret that gives {ACCESS[role]}. Further settings may be added."
    text = f"{PROFILE_HEADER}\n{notice}\nmetadataServiceUri={escape(uri)}\n\n"
    return text.encode() + identity.key + identity.chain + ca.pem


def kafka_profile(stem: Path, servers: str, user: str, password: str, ca: bytes) -> dict[Path, bytes]:
    """Return the files of a Kafka profile. The user and the password must need no quoting."""
    ca_file = Path(f"{stem}.ca.crt")
    shared = {"bootstrap.servers": servers, "security.protocol": "SASL_SSL", "sasl.mechanism": "SCRAM-SHA-512"}
    module = "org.apache.kafka.common.security.scram.ScramLoginModule"
    java = shared | {
        "sasl.jaas.config": f'{module} required username="{user}" password="{password}";',
        "ssl.truststore.type": "PEM",
        "ssl.truststore.certificates": ca.decode().replace("\n", "\\n"),
    }
    librdkafka = shared | {"sasl.username": user, "sasl.password": password}
    return {
        Path(f"{stem}.java.properties"): _lines(java),
        Path(f"{stem}.librdkafka.json"): json.dumps(librdkafka | {"ssl.ca.pem": ca.decode()}, indent=2).encode(),
        # This format has no escapes, so it cannot hold a certificate.
        Path(f"{stem}.librdkafka.properties"): _lines(librdkafka | {"ssl.ca.location": str(ca_file.absolute())}),
        ca_file: ca,
    }


def kafka_arguments(path: ProfilePath) -> dict[str, Any]:
    """Return the keyword arguments with which a client of aiokafka or kafka-python uses a Kafka profile.

    `path` is the profile's `NAME.librdkafka.json`. Raises `ConfigurationError`.
    """
    try:
        settings = json.loads(read_text(Path(path)))
        return {
            "bootstrap_servers": settings["bootstrap.servers"].split(","),
            "security_protocol": settings["security.protocol"],
            "sasl_mechanism": settings["sasl.mechanism"],
            "sasl_plain_username": settings["sasl.username"],
            "sasl_plain_password": settings["sasl.password"],
            "ssl_context": ssl.create_default_context(cadata=settings["ssl.ca.pem"]),
        }
    except (ValueError, LookupError, TypeError, AttributeError, ssl.SSLError):  # a cause could quote the password
        raise ConfigurationError(
            f"{path} is not a Kafka profile: use the NAME.librdkafka.json of `bookkeeper profile create NAME --kafka`"
        ) from None


def _lines(settings: dict[str, str]) -> bytes:
    return os.fsencode("".join(f"{key}={value}\n" for key, value in settings.items()))


def load_profile(kind: type[S], path: ProfilePath, /, **overrides: str) -> S:
    """Return the settings of a profile. Raises `ConfigurationError`, also for any other kind of file."""
    text = read_text(Path(path))
    if PROFILE_HEADER not in text:
        raise ConfigurationError(f"{path} is not a profile: use the NAME.profile of `bookkeeper profile create NAME`")
    return kind.from_file(Path(path), text=text, environ=None, **overrides)


def settings_of(kind: type[S], profile: ProfilePath | None, config: S | None) -> S:
    """Return the settings that the arguments `profile` and `config` of a connection select."""
    if profile is None:
        return config if config is not None else kind.from_mapping({})
    if config is not None:
        raise ConfigurationError(
            f"pass either profile or config; {kind.__name__}.from_file(profile, KEY=VALUE) combines the two"
        )
    settings = load_profile(kind, profile)
    warn_if_shared(Path(profile))
    return settings


def warn_if_shared(profile: Path) -> None:
    """Log if other users can read a profile. That is no error, because platforms often mount files that way."""
    try:
        require_private(profile, "profile")
    except ConfigurationError as error:
        log.warning("%s", error)
