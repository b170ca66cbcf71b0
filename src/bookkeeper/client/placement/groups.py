"""Confines a ledger to bookie groups: named sets of bookies that an operator defines (spec client §11.12). No I/O.

A ledger's groups are stored in its custom metadata, so that every process that later replaces one of its bookies finds
them. The format is that of Pulsar's isolation policy, with an extra property for `BookieGroups.strict`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import lru_cache

from ...config import ClientConfiguration
from ...errors import ConfigurationError, IncorrectParameterError

METADATA_KEY = "EnsemblePlacementPolicyConfig"
POLICY_CLASS = "org.apache.pulsar.bookie.rackawareness.IsolatedBookieEnsemblePlacementPolicy"
PRIMARY, SECONDARY, STRICT = "isolationBookieGroups", "secondaryIsolationBookieGroups", "strict"

ALL = "*"
"""The wildcard group name. In `BookieGroups.primary`, it allows any bookie."""

_NAME = re.compile(r"[^\s,](?:[^,]{0,253}[^\s,])?")


def check_group_name(name: str) -> str:
    """Validate a bookie group's name and return it. Raises `IncorrectParameterError` if it is invalid."""
    if not (isinstance(name, str) and _NAME.fullmatch(name) and name.isprintable()):
        raise IncorrectParameterError(
            f"{name!r} is not a valid group name: use 1 to 255 characters, without commas or surrounding spaces"
        )
    return name


@dataclass(frozen=True, slots=True)
class BookieGroups:
    """The groups of bookies that may store a ledger. Assign bookies to groups with `bookkeeper bookies assign`.

        await client.create_ledger(custom_metadata=BookieGroups(["ssd"]).metadata())

    Raises `IncorrectParameterError` for an invalid name.
    """

    primary: Collection[str]
    """The preferred groups. `"*"` allows any bookie."""
    secondary: Collection[str] = ()
    """The names of the fallback groups of bookies, used only when the preferred groups (`primary`) have too few
    bookies."""
    strict: bool = True
    """Whether the ledger must stay within `primary` and `secondary`. If false, bookies in no group are the last resort,
    as in Pulsar."""

    def __post_init__(self) -> None:
        for field in ("primary", "secondary"):
            given = getattr(self, field)
            names = [given] if isinstance(given, str) else given
            object.__setattr__(self, field, tuple(dict.fromkeys(map(check_group_name, names))))
        if self.strict and not self.primary:
            raise IncorrectParameterError(f"name at least one primary group, or {ALL!r} for any bookie")

    def __str__(self) -> str:
        return ", ".join([*self.primary, *self.secondary]) or "(none)"

    def metadata(self) -> dict[str, bytes]:
        """Return the `custom_metadata` to pass to `create_ledger`, to confine the new ledger to these groups."""
        properties = {PRIMARY: ",".join(self.primary), SECONDARY: ",".join(self.secondary), STRICT: self.strict}
        value = {"policyClass": POLICY_CLASS, "properties": properties}
        return {METADATA_KEY: json.dumps(value, separators=(",", ":")).encode()}

    def tier(self, groups: Collection[str]) -> int | None:
        """Rank a bookie by the `groups` it belongs to: 0 for `primary`, 1 for `secondary`, 2 for an ungrouped bookie
        unless `strict`. None means that the bookie may not store the ledger."""
        if ALL in self.primary or any(group in groups for group in self.primary):
            return 0
        if any(group in groups for group in self.secondary):
            return 1
        return None if groups or self.strict else 2


def default_groups(config: ClientConfiguration) -> BookieGroups | None:
    """Return the configured bookie groups for ledgers that specify none, if any. Raises `ConfigurationError`."""
    primary, secondary = _names(config.isolationBookieGroups), _names(config.secondaryIsolationBookieGroups)
    try:
        return BookieGroups(primary, secondary, strict=False) if primary else None
    except IncorrectParameterError as error:
        raise ConfigurationError(f"invalid {PRIMARY} or {SECONDARY}: {error}") from None


def groups_of(custom_metadata: Mapping[str, bytes], default: BookieGroups | None = None) -> BookieGroups | None:
    """Return the bookie groups that a ledger is confined to, or None if it may use any bookie. `default` applies if its
    custom metadata names no groups."""
    data = custom_metadata.get(METADATA_KEY)
    groups = (None if data is None else _parse(bytes(data))) or default
    return None if groups is None or ALL in groups.primary else groups


@lru_cache(maxsize=1024)
def _parse(data: bytes) -> BookieGroups | None:
    """Parse a ledger's `EnsemblePlacementPolicyConfig` value. Returns None unless it is a valid configuration of
    Pulsar's isolation policy; the client's default groups then apply, as in Pulsar."""
    try:
        value = json.loads(data)
        if not value["policyClass"].endswith("IsolatedBookieEnsemblePlacementPolicy"):
            return None
        found = value["properties"]
        return BookieGroups(_names(found.get(PRIMARY)), _names(found.get(SECONDARY)), found.get(STRICT) is True)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError, IncorrectParameterError):
        return None


def _names(value: str | list[str] | None) -> list[str]:
    """Parse group names, which Pulsar stores as a comma-separated string or as a list."""
    text = value if isinstance(value, str) else ",".join(value or ())
    return [name for part in text.split(",") if (name := part.strip())]
