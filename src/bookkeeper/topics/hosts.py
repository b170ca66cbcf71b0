"""The hosts that ACLs name: addresses, and ranges in CIDR notation as Kafka 4.4 reads them (spec broker §8). No I/O."""

from __future__ import annotations

import re
from contextlib import suppress
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address

_IPV4_RANGE = re.compile(r"([0-9]{1,3}(?:\.[0-9]{1,3}){3})/([0-9]{1,2})")
_IPV6_RANGE = re.compile(r"(\[)?([0-9a-fA-F:.]+)(?:%[^/\]]+)?(?(1)\])/\+?([0-9]+)")


def is_range(host: str) -> bool:
    """Return whether a host is meant as a range, even a malformed one."""
    return "/" in host


def parse_range(host: str) -> IPv4Network | IPv6Network | None:
    """Return the range that a host names, or None. Bits after the prefix are ignored, and octets are always decimal."""
    with suppress(ValueError):
        if match := _IPV4_RANGE.fullmatch(host):
            return IPv4Network((bytes(map(int, match[1].split("."))), int(match[2])), strict=False)
        if (match := _IPV6_RANGE.fullmatch(host)) and IPv6Address(match[2]).ipv4_mapped is None:
            return IPv6Network((match[2], int(match[3])), strict=False)
    return None


@lru_cache(1024)
def parse_address(host: str) -> IPv4Address | IPv6Address | None:
    """Return the address that a host names, or None. An IPv4 address that is mapped to IPv6 counts as IPv4."""
    try:
        address = ip_address(host.partition("%")[0])
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address
