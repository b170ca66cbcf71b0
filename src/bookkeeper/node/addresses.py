"""The addresses of machines that have moved (spec cluster §10). No I/O.

A machine's name is its first address, and never changes. Bookie ids, etcd's members and all records use the name.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

MAX_FORMER = 4


@dataclass(frozen=True)
class Address:
    """Where a machine is reached."""

    at: str
    since_ms: int
    """Orders the entries of one machine."""
    former: tuple[str, ...] = ()
    """The addresses at which it has served before, newest first. A member of etcd that lags may still use them."""

    def following(self, last: Address | None) -> Address:
        """Return this entry as the successor of the one that the machine has published last."""
        earlier = [each for each in (last.at, *last.former) if each != self.at] if last else []
        return replace(self, former=tuple(earlier[:MAX_FORMER]))


Addresses = Mapping[str, Address]
"""The entries by machine name. A machine without one is at its name."""


def merged(*sources: Addresses | None) -> dict[str, Address] | None:
    """Return the newest entry of each machine, or None if there is none. In a tie, the later source wins."""
    entries = (entry for source in sources for entry in (source or {}).items())
    return dict(sorted(entries, key=lambda entry: entry[1].since_ms)) or None


def address_of(host: str, addresses: Addresses | None) -> str:
    return addresses[host].at if addresses and host in addresses else host


def aliases(host: str, addresses: Addresses | None) -> list[str]:
    """Return a machine's name, and its present and former addresses."""
    entry = (addresses or {}).get(host)
    return [*dict.fromkeys([host, *((entry.at, *entry.former) if entry else ())])]


def machine_at(address: str, hosts: Collection[str], addresses: Addresses | None) -> str:
    """Return the one of `hosts` that has or had an address, or else the address, which is then a new name."""
    present = [host for host in hosts if address in (host, address_of(host, addresses))]
    return [*present, *(host for host in hosts if address in aliases(host, addresses)), address][0]


def redirections(hosts: Iterable[str], published: Addresses | None, newest: Addresses | None) -> dict[str, str]:
    """Map each address that one of `hosts` has left to that machine's newest address."""
    targets = {host: address_of(host, newest) for host in hosts}
    return {
        old: new for host, new in targets.items() for old in aliases(host, published) if old not in targets.values()
    }
