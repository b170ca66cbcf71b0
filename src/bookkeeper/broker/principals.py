"""Derives a user name from a client certificate exactly as Kafka does, so that ACLs can be copied from it."""

from __future__ import annotations

import re
from functools import partial

from ..errors import ConfigurationError

ANONYMOUS = "ANONYMOUS"
"""The user of a connection that has neither SASL nor a certificate."""

_RULE = re.compile(r"\s*(?:DEFAULT|RULE:((?:\\.|[^\\/])*)/((?:\\.|[^\\/])*)/([LU]?))\s*(?:,|\Z)")
_REFERENCE = re.compile(r"\\(.)|\$(\d)")
_SPECIAL = re.compile(r'[,=+<>#;"\\]|\A[ \r]+|[ \r]+\Z')


def subject_name(certificate: bytes) -> str:
    """Return the subject of a DER certificate in Java's form of RFC 2253. Raises `ValueError`.

    `cryptography`'s own form escapes fewer characters, and does not write attributes without a short name in hex.
    """
    from cryptography import x509

    parts = []
    for attributes in reversed(x509.load_der_x509_certificate(certificate).subject.rdns):
        texts = []
        for each in attributes:
            if each.rfc4514_attribute_name == each.oid.dotted_string:
                value = "#" + _encoded_value(x509.Name([each]).public_bytes()).hex()
            else:
                value = _SPECIAL.sub(lambda found: "\\" + "\\".join(found[0]), str(each.value)).replace("\0", r"\00")
            texts.append(f"{each.rfc4514_attribute_name}={value}")
        parts.append("+".join(texts))
    return ",".join(parts)


def _encoded_value(name: bytes) -> bytes:
    """Extract the attribute's value, still DER-encoded, from an X.509 name that has a single attribute."""
    for _ in range(3):
        name = name[2 + max(name[1] - 0x80, 0) :]
    return name[2 + name[1] :]


class MappingRules:
    """Maps certificate subjects to user names by `ssl.principal.mapping.rules`. Raises `ConfigurationError`."""

    def __init__(self, text: str) -> None:
        self._rules: list[tuple[re.Pattern[str], str, str]] = []
        try:
            while text.strip():
                if (rule := _RULE.match(text)) is None:
                    raise re.error("expected DEFAULT or RULE:PATTERN/REPLACEMENT/, optionally followed by L or U")
                source, replacement, case = (r"(?s)\A.*", "$0", "") if rule[1] is None else rule.groups()
                pattern = re.compile(source, re.ASCII)
                if any(int(group or 0) > pattern.groups for _, group in _REFERENCE.findall(replacement)):
                    raise re.error("the replacement refers to a group that the pattern lacks")
                self._rules.append((pattern, replacement, case))
                text = text[rule.end() :]
        except re.error as error:
            raise ConfigurationError(f"ssl.principal.mapping.rules is invalid at {text!r}: {error}") from None

    def user(self, subject: str) -> str:
        """Return the user name for a TLS certificate's subject by the first matching rule, or raise `ValueError`."""
        for pattern, replacement, case in self._rules:
            if pattern.fullmatch(subject):
                name = pattern.sub(partial(_expand, replacement), subject)
                return name.lower() if case == "L" else name.upper() if case == "U" else name
        raise ValueError(f"no rule of ssl.principal.mapping.rules matches its certificate {subject}")


def _expand(replacement: str, match: re.Match[str]) -> str:
    return _REFERENCE.sub(lambda reference: reference[1] or match[int(reference[2])] or "", replacement)
