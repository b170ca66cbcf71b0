"""Finds security settings that have no effect because they are misspelled, misplaced or repeated.

No server starts with such a setting. It is never applied by guessing, which could lock out a cluster's clients.
Messages name keys and never values, so they can be logged.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

from ..config import ENVIRONMENT_PREFIXES, IGNORED_KEYS, ServerConfiguration
from ..errors import ConfigurationError
from ..properties import LIST_KEYS, Properties
from ..security.exposure import ALLOW_UNAUTHENTICATED

BROKER_PREFIX = "broker."

BROKER_KEYS = (
    *("listeners", "advertised.listeners", "listener.security.protocol.map"),
    *("ssl.keystore.location", "ssl.keystore.password", "ssl.keystore.type", "ssl.certificate.location"),
    *("ssl.truststore.location", "ssl.truststore.password", "ssl.truststore.type", "ssl.client.auth"),
    *("ssl.enabled.protocols", "ssl.cipher.suites", "ssl.principal.mapping.rules"),
    *("sasl.enabled.mechanisms", "sasl.users.file"),
    *("authorizer.class.name", "super.users", "allow.everyone.if.no.acl.found"),
    ALLOW_UNAUTHENTICATED,
)
"""The broker's settings that can concern security. Its own class needs an extra, so a test keeps the two equal."""

MAX_MESSAGES, MAX_MESSAGE_CHARS = 10, 240
"""The messages become one error, which must stay readable."""

_SECURITY_WORD = re.compile(
    r"\b(m?tls|ssl|sasl|jaas|kerberos|auth[nz]?|(un)?auth(enticat|ori[sz])\w+|acls?|security|(key|trust) ?store"
    r"|token|password|permitted|principal|certs?|certificate|super users|etcd (ca|key|user))\b"
)
_SECURED_LISTENER = re.compile(r"(SSL|SASL)\w*://", re.IGNORECASE)

_COUNTERPARTS = {
    "security.protocol": "listeners",
    "ssl.protocol": "ssl.enabled.protocols",
    "sasl.mechanism": "sasl.enabled.mechanisms",
    "sasl.mechanisms": "sasl.enabled.mechanisms",
    "sasl.jaas.config": "sasl.users.file",
}
"""Kafka's keys whose purpose another setting of the broker serves."""

_KAFKA_VARIABLE = re.compile("KAFKA_(?:CFG_)?(LISTENERS|SSL_CLIENT_AUTH|AUTHORIZER_CLASS_NAME)")
"""Variables that secure the broker in Kafka's container images, and that no client uses."""

_BOOKIE_KEYS = (*ServerConfiguration.known_keys(), "journalDirectory", *sorted(IGNORED_KEYS))


def ignored_security_settings(properties: Properties, environ: Mapping[str, str], *, of_node: bool = True) -> list[str]:
    """Describe the ineffective security settings of a node or a separate server, each with its place and remedy."""
    values = properties.values()  # also finds the keys that serve as variables
    known = {*_BOOKIE_KEYS, *(BROKER_PREFIX + key for key in BROKER_KEYS if of_node)}
    found = list(repeated_security_settings(properties, known))
    for key, value in values.items():
        if key in known or key in properties.referenced or not value:
            continue
        right = intended_key(key)
        is_duplicate = right is not None and right in known and values.get(right) == value
        if concerns_security(f"{key} {right}", value) and not is_duplicate:
            found.append(f"{key} is ignored: {_remedy(right, of_node)} ({properties.origin(key)})")
    found += _variables(properties, environ, of_node)
    more = [f"and {len(found) - MAX_MESSAGES} more"] if len(found) > MAX_MESSAGES else []
    return [ascii(message)[1:-1][:MAX_MESSAGE_CHARS] for message in found[:MAX_MESSAGES]] + more


def refuse_ignored(messages: Sequence[str]) -> None:
    """Keep a server from starting less secure than its settings say. Raises `ConfigurationError`."""
    if messages:
        raise ConfigurationError(f"a server does not start with ignored security settings: {'; '.join(messages)}")


def intended_key(key: str, cutoff: float = 0.8) -> str | None:
    """Return the most similar key as a node takes it, whatever the prefix, case and punctuation."""
    only_of_broker = [each for each in BROKER_KEYS if each not in _BOOKIE_KEYS]
    for end in sorted([*only_of_broker, *_COUNTERPARTS], key=len, reverse=True):
        if f".{key}".endswith(f".{end}"):  # also with Kafka's prefix for one listener
            return BROKER_PREFIX + _COUNTERPARTS.get(end, end)
    keys = {_letters(each): each for each in _BOOKIE_KEYS} | {_letters(k): BROKER_PREFIX + k for k in only_of_broker}
    bare = re.sub("^(brokers?|kafka)", "", _letters(key))
    for each in (bare, _letters(key.partition(".")[2])):
        if each in keys:
            return keys[each]
    return next((keys[near] for near in difflib.get_close_matches(bare, keys, 1, cutoff)), None)


def _remedy(right: str | None, of_node: bool) -> str:
    if right is None or right in IGNORED_KEYS:
        return "correct or remove it"
    if right.startswith(BROKER_PREFIX) and not of_node:
        return f"write {right.removeprefix(BROKER_PREFIX)} in the --properties of the broker"
    return f"write {right}"


def _letters(key: str) -> str:
    return re.sub("[^a-z0-9]", "", key.lower())


def concerns_security(key: str, value: str) -> bool:
    words = " ".join(re.findall("[A-Z]?[a-z]+|[A-Z]+(?![a-z])", key)).lower()
    return bool(_SECURITY_WORD.search(words) or _SECURED_LISTENER.search(value))


def repeated_security_settings(properties: Properties, known: Iterable[str]) -> Iterator[str]:
    """Report lines that an earlier one of the same file defeats. Overriding an included file is usually intended."""
    for key in sorted(properties.definitions.keys() & set(known).difference(LIST_KEYS)):
        first, *others = properties.definitions[key]
        for other in others:
            is_same_file = other.origin.rpartition("line ")[0] == first.origin.rpartition("line ")[0]
            if is_same_file and other.text not in ("", first.text) and concerns_security(key, other.text):
                yield f"{key} is repeated, and only its first value counts: remove one ({other.origin})"


def _variables(properties: Properties, environ: Mapping[str, str], of_node: bool) -> Iterator[str]:
    """Report variables that closely resemble a setting. Others may belong to other programs."""
    texts = " ".join(each.text for definitions in properties.definitions.values() for each in definitions)
    used = set(re.findall(r"\$\{env:([^:}]+)", texts))
    for name, value in environ.items():
        key = re.sub(f"^({'|'.join(ENVIRONMENT_PREFIXES)})", "", name)
        if of_node and (match := _KAFKA_VARIABLE.fullmatch(name)):
            key = match[1]
        has_prefix, is_known = key != name, key in _BOOKIE_KEYS
        if has_prefix == is_known or name in used or not value:
            continue
        right = intended_key(key, cutoff=0.85)
        if right and concerns_security(right, value) and properties.value(right) != value:
            remedy = (
                f"use a file, and {_remedy(right, of_node)}"
                if right.startswith(BROKER_PREFIX)
                else f"name it BK_{right}"
            )
            yield f"the variable {name} is ignored: {remedy}"
