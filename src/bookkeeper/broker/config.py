"""The broker's settings, under the names of Kafka's `server.properties`."""

from __future__ import annotations

import difflib
import logging
import re
import sys
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from ..config import StringList
from ..errors import ConfigurationError
from ..security.exposure import ALLOW_UNAUTHENTICATED, refuse_if_open
from ..security.tls import TlsOptions
from ..settings.security import BROKER_PREFIX, concerns_security, intended_key
from ..tls_files import TlsFiles
from ..topics.replicas import MAX_REPLICAS
from .principals import ANONYMOUS, MappingRules
from .unsupported import check_ignorable

log = logging.getLogger(__name__)

PROTOCOLS = ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")
MECHANISMS = ("SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN")
AUTHORIZERS = (
    "StandardAuthorizer",
    "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "kafka.security.authorizer.AclAuthorizer",
)
"""The accepted values of `authorizer.class.name`. All select the one authorizer."""

MIB = 1 << 20
MAX_INT = (1 << 31) - 1

_LISTENER = re.compile(r"(\w+)://(\[[0-9a-fA-F:.]+\]|[\w.-]*):([0-9]{1,5})")
_SECURITY_KEY = re.compile(r"ssl|sasl|authorizer|principal|super\.users|acl|security")


def _hint(key: str, known: list[str]) -> str:
    """Suggest the right spelling or place for an unknown key."""
    right = next(iter(difflib.get_close_matches(key, known, 1, 0.85)), None)
    if right is None and (right := intended_key(key, 0.85)) and not right.startswith(BROKER_PREFIX):
        return f"; {right} belongs in the file of --conf, without a prefix"
    return f"; did you mean {right.removeprefix(BROKER_PREFIX)}?" if right else ""


class Listener(NamedTuple):
    """An address on which the broker accepts clients."""

    name: str
    protocol: str
    host: str
    """Empty for all interfaces."""
    port: int

    @property
    def tls(self) -> bool:
        return self.protocol.endswith("SSL")

    @property
    def sasl(self) -> bool:
        return self.protocol.startswith("SASL")


class BrokerConfiguration(BaseModel):
    """Immutable, validated broker settings. Keys have dots where attributes have underscores."""

    model_config = ConfigDict(
        frozen=True, extra="ignore", hide_input_in_errors=True, alias_generator=lambda name: name.replace("_", ".")
    )

    listeners: StringList = Field(["PLAINTEXT://127.0.0.1:9092"], min_length=1)
    """The addresses to listen on, each as `NAME://HOST:PORT`. An empty host means all interfaces."""
    advertised_listeners: StringList = []
    """The addresses that clients are given, which differ for each broker. Default: the listeners, with the host name in
    place of all interfaces."""
    listener_security_protocol_map: StringList = []
    """`NAME:PROTOCOL` for each listener that is not named PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL."""
    node_id: int | None = Field(None, ge=0, le=9999)
    """The broker's id. Default: the id that its address had before, else an unused one."""
    metrics_address: str = Field("", pattern=r"^.*:[0-9]{1,5}$")
    """`HOST:PORT` at which to serve `/metrics`, `/ready` and `/heartbeat`. Beyond loopback, the tokens and TLS settings
    of the bookies' HTTP API apply."""
    allow_unauthenticated_access: bool = Field(False, alias=ALLOW_UNAUTHENTICATED)
    """Let listeners and `metrics.address` serve other machines without authentication. Default: the setting of the same
    name in the file of `--conf`."""

    auto_create_topics_enable: bool = True
    """Create a topic on first use."""
    delete_topic_enable: bool = True
    """Let Kafka's clients delete topics. That deletes their streams, also those that existed before."""
    num_partitions: int = Field(1, ge=1)
    """The partitions of a topic that is created without a number."""
    default_replication_factor: int = Field(1, ge=1, le=MAX_REPLICAS)
    """The replication factor of a topic that declares none. Up to 3, it is only shown. A higher one raises the quorums
    of the topics that this broker creates."""
    log_retention_check_interval_ms: int = Field(60_000, ge=10)
    """The interval at which retention is checked."""
    log_cleaner_enable: bool = True
    """Compact topics in the broker. With false, only `bookkeeper stream maintain` does."""
    log_cleaner_backoff_ms: int | None = Field(None, ge=0)
    """The interval at which compaction is checked. Default: `log.retention.check.interval.ms`."""
    log_cleaner_dedupe_buffer_size: int = Field(128 * MIB, ge=1)
    """Bytes for compaction's table of keys. Each time it fills, the partition is read again."""
    log_cleaner_io_max_bytes_per_second: float = Field(sys.float_info.max, gt=0)
    """The rate limit of compaction. Default: unlimited."""
    producer_id_expiration_ms: int = Field(86_400_000, ge=1)
    """The time after which a partition forgets an idle idempotent producer."""
    transaction_max_timeout_ms: int = Field(900_000, ge=1)
    """The highest `transaction.timeout.ms` that a producer may ask for."""
    transactional_id_expiration_ms: int = Field(604_800_000, ge=1)
    """The time after which an unused transactional id is forgotten, but at least five minutes."""
    transactional_id_max_count: int = Field(10_000_000, ge=1)
    """The approximate limit on the number of transactional ids. Beyond it, new ones are refused."""

    group_initial_rebalance_delay_ms: int = Field(3000, ge=0)
    """The time that an empty group waits for more members. Local and embedded clusters use 0."""
    group_min_session_timeout_ms: int = Field(6000, ge=1)
    """The shortest session timeout that a consumer may ask for."""
    group_max_session_timeout_ms: int = Field(1_800_000, ge=1)
    """The longest session timeout that a consumer may ask for."""
    group_consumer_session_timeout_ms: int = Field(45_000, ge=1)
    """The time without a heartbeat after which a member with `group.protocol=consumer` loses its partitions."""
    group_consumer_heartbeat_interval_ms: int = Field(5000, ge=1)
    """How often such a member sends a heartbeat. At most a third of its session timeout is used."""
    group_max_size: int = Field(1000, ge=1)
    """The most members of a group."""
    group_max_count: int = Field(100_000, ge=1)
    """The approximate limit on the number of groups. Users with under 1% of them may exceed it by a tenth."""
    offset_metadata_max_bytes: int = Field(4096, ge=0)
    """The size limit of a committed offset's metadata."""
    offsets_topic_num_partitions: int = Field(8, ge=1, le=100)
    """The number of logs that store the groups, which limits the coordinating brokers. It is fixed at first use."""
    offsets_retention_minutes: float = Field(10_080, gt=0)
    """The time after which an idle group is deleted."""
    group_metrics_retention_minutes: float = Field(1440, gt=0)
    """The time without members and commits after which a group has no metrics, and so raises no alerts."""
    offsets_retention_check_interval_ms: int | None = Field(None, ge=10)
    """The interval at which idle groups are checked. Default: `log.retention.check.interval.ms`."""

    max_connections: int = Field(10_000, ge=1)
    """The most client connections, within the open-files limit."""
    connections_max_idle_ms: int = Field(600_000, ge=1)
    """The time after which an idle connection is closed."""
    socket_request_max_bytes: int = Field(100 * MIB, ge=1024, le=MAX_INT)
    """The size limit of a Produce request. Other requests are limited to at most 16 MiB."""
    decompressed_max_bytes: int = Field(16 * MIB, ge=MIB, le=MAX_INT)
    """The size limit of a decompressed batch. Converting a very large one delays other clients."""
    queued_max_request_bytes: int = Field(64 * MIB, ge=1)
    """Memory for requests that are being received, and as much again for those being stored."""
    queued_max_response_bytes: int = Field(128 * MIB, ge=1)
    """Memory for responses and read-ahead. A quarter is reserved for consumers that have caught up."""
    fetch_max_bytes: int = Field(16 * MIB, ge=1024, le=MAX_INT)
    """The size limit of a Fetch response."""
    tail_cache_bytes: int = Field(64 * MIB, ge=0)
    """Memory for recent batches, which consumers then get without a read from the bookies."""

    ssl_keystore_location: str | None = None
    """The broker's key and certificate, as PEM, PKCS12 or JKS. A changed file applies to new connections."""
    ssl_keystore_password: str | None = Field(None, repr=False)
    """The password of the key store."""
    ssl_certificate_location: str | None = None
    """The certificate chain of a PEM key, if it is in a separate file."""
    ssl_truststore_location: str | None = None
    """The certificates of the authorities that sign clients' certificates."""
    ssl_truststore_password: str | None = Field(None, repr=False)
    """The password of the trust store."""
    ssl_client_auth: Literal["none", "requested", "required"] = "none"
    """Whether a client certificate is `required`, `requested` or not asked for."""
    ssl_enabled_protocols: StringList = []
    """The accepted TLS versions. Default: 1.2 and 1.3."""
    ssl_cipher_suites: StringList = []
    """Restricts the accepted cipher suites."""
    sasl_enabled_mechanisms: StringList = list(MECHANISMS)
    """The mechanisms that SASL listeners offer. PLAIN is offered only over TLS."""
    sasl_users_file: str | None = None
    """A UTF-8 file with one `NAME=PASSWORD` per line in clear text, so restrict its permissions. `#` starts a comment
    line. A name in it overrides the stored user, and is not listed."""

    authorizer_class_name: str | None = None
    """`StandardAuthorizer` turns ACLs on. Without it, a broker does not serve a namespace that has ACLs."""
    super_users: str = ""
    """Principals that may do everything, as `User:NAME;User:NAME`. Without ACLs, only they may change users."""
    allow_everyone_if_no_acl_found: bool = False
    """Leave a resource open to every client until an ACL applies to it."""
    ssl_principal_mapping_rules: str = "DEFAULT"
    """Rules that turn a certificate's subject into a user name, in Kafka's syntax with Python's regular expressions.
    `RULE:^CN=([^,]+).*$/$1/L,DEFAULT` keeps the common name. If none matches, the connection is closed."""

    @classmethod
    def from_mapping(cls, values: Mapping[str, Any], *, certs_dir: str | None = None) -> Self:
        """Build the broker's settings from Kafka-style keys such as `num.partitions`. Raises `ConfigurationError`.

        An unknown key causes a warning, or an error if it concerns security. `certs_dir` supplies the default key store
        and trust store of TLS listeners.
        """
        known = [field.alias or name for name, field in cls.model_fields.items()]
        for key in values.keys() - {*known, "ssl.keystore.type", "ssl.truststore.type"}:  # the type is detected
            hint = _hint(key, known)
            is_misspelled = concerns_security(f"{key} {intended_key(key)}", str(values[key]))
            if _SECURITY_KEY.search(key) or is_misspelled:
                raise ConfigurationError(f"the security setting {key} is not supported{hint or ': remove it'}")
            check_ignorable(key, values[key])
            log.warning("unknown broker setting %s is ignored%s", key, hint)
        try:
            config = cls.model_validate({key: value for key, value in values.items() if value != ""})
        except ValidationError as error:
            problems = "; ".join(f"{issue['loc'][0]}: {issue['msg']}" for issue in error.errors())
            raise ConfigurationError(f"invalid broker settings: {problems}") from None
        if certs_dir and any(listener.tls for listener in config.bound()):
            config = config._with_files(TlsFiles.in_directory(certs_dir))
        config._check()
        config._check_authorizer()
        return config

    def _with_files(self, files: TlsFiles) -> Self:
        update = {"ssl_truststore_location": self.ssl_truststore_location or files.ca}
        if not self.ssl_keystore_location:
            update |= {"ssl_keystore_location": files.key, "ssl_certificate_location": files.certificate}
        return self.model_copy(update=update)

    def _check(self) -> None:
        bound = self.bound()
        if unknown := self.advertised().keys() - {listener.name for listener in bound}:
            raise ConfigurationError(f"advertised.listeners names {min(unknown)}, which is not in listeners")
        if any(listener.host in ("0.0.0.0", "::") for listener in self.advertised().values()):
            raise ConfigurationError("advertised.listeners needs a host name or address that clients can connect to")
        if unknown := set(self.sasl_enabled_mechanisms) - set(MECHANISMS):
            raise ConfigurationError(f"SASL mechanism {min(unknown)} is not supported: use {', '.join(MECHANISMS)}")
        for listener in bound:
            if listener.tls and not self.ssl_keystore_location:
                raise ConfigurationError(f"listener {listener.name} needs ssl.keystore.location")
            if listener.sasl and not self.mechanisms(listener):
                raise ConfigurationError(f"listener {listener.name} cannot offer PLAIN without TLS: use SASL_SSL")
        if self.sasl_users_file and not any(listener.sasl for listener in bound):
            raise ConfigurationError("sasl.users.file is set, but no listener uses SASL_SSL or SASL_PLAINTEXT")
        if (self.ssl_keystore_location or self.ssl_client_auth != "none") and not any(each.tls for each in bound):
            raise ConfigurationError("TLS is configured, but no listener uses SSL or SASL_SSL")

    def _check_authorizer(self) -> None:
        if self.authorizer_class_name is None:
            dependent = {"super_users", "allow_everyone_if_no_acl_found", "ssl_principal_mapping_rules"}
            if any(listener.sasl for listener in self.bound()):
                dependent.remove("super_users")  # they may change credentials
            if given := dependent & self.model_fields_set:
                key = min(given).replace("_", ".")
                raise ConfigurationError(f"{key} is set, but ACLs are off: set authorizer.class.name={AUTHORIZERS[0]}")
        elif self.authorizer_class_name not in AUTHORIZERS:
            raise ConfigurationError(f"authorizer {self.authorizer_class_name} is not supported: use {AUTHORIZERS[0]}")
        for principal in self.super_principals():
            if not principal.startswith("User:") or re.search(r",\s*User:", principal):
                raise ConfigurationError(f"super.users: {principal!r} is invalid: expected User:NAME;User:NAME")
        MappingRules(self.ssl_principal_mapping_rules)

    def super_principals(self) -> set[str]:
        """Return the principals in `super.users`. Semicolons separate them, as certificate subjects contain commas."""
        return {each.strip() for each in self.super_users.split(";")} - {""}

    def bound(self) -> list[Listener]:
        return list(self._listeners("listeners", self.listeners).values())

    def advertised(self) -> dict[str, Listener]:
        return self._listeners("advertised.listeners", self.advertised_listeners)

    def _listeners(self, key: str, texts: list[str]) -> dict[str, Listener]:
        pairs = (pair.upper().partition(":") for pair in self.listener_security_protocol_map)
        protocols, found = {name: protocol for name, _, protocol in pairs}, {}
        for text in texts:
            if (match := _LISTENER.fullmatch(text)) is None or int(match[3]) > 65535:
                raise ConfigurationError(f"{key}: {text!r} is invalid: expected NAME://HOST:PORT")
            name = match[1].upper()
            if name in found:
                raise ConfigurationError(f"{key} names {name} twice: give each listener its own name")
            if (protocol := protocols.get(name, name)) not in PROTOCOLS:
                raise ConfigurationError(
                    f"listener {name} has no security protocol: name it one of {', '.join(PROTOCOLS)}, or map it to "
                    "one in listener.security.protocol.map"
                )
            found[name] = Listener(name, protocol, match[2].strip("[]"), int(match[3]))
        return found

    def mechanisms(self, listener: Listener) -> list[str]:
        """Return the SASL mechanisms that a listener offers. PLAIN sends the password, so it needs TLS."""
        return [name for name in self.sasl_enabled_mechanisms if listener.sasl and (listener.tls or name != "PLAIN")]

    def tls_options(self) -> TlsOptions:
        return TlsOptions(
            key_store=self.ssl_keystore_location,
            key_store_password=self.ssl_keystore_password,
            certificate=self.ssl_certificate_location,
            trust_store=self.ssl_truststore_location,
            trust_store_password=self.ssl_truststore_password,
            protocols=self.ssl_enabled_protocols,
            ciphers=self.ssl_cipher_suites,
            require_client_certificate=self.ssl_client_auth == "required",
            request_client_certificate=self.ssl_client_auth == "requested",
            refresh_seconds=1,
        )


def check_listeners(config: BrokerConfiguration) -> None:
    """Raise `ConfigurationError` for a listener that would serve other machines without authentication."""
    is_super_user = f"User:{ANONYMOUS}" in config.super_principals()
    has_exemption = is_super_user or config.allow_everyone_if_no_acl_found
    restricts_anonymous = config.authorizer_class_name is not None and not has_exemption
    for listener in config.bound():
        authenticates = listener.sasl or (listener.tls and config.ssl_client_auth == "required")
        refuse_if_open(
            f"the broker's listener {listener.name}",
            listener.host,
            is_protected=authenticates or restricts_anonymous,
            is_allowed=config.allow_unauthenticated_access,
            remedy="use SASL_SSL (docs/deployments/secure-broker.md)",
        )
