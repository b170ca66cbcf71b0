"""Injects failures into a client's bookie placement: rack lookups that raise, and replacements that find no bookie."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from random import Random
from typing import Any

from bookkeeper.client.placement.resolver import DNSToSwitchMapping


class FlakyResolver(DNSToSwitchMapping):
    """A rack resolver that raises an unexpected error on every third call. The first two let the client start."""

    def __init__(self) -> None:
        self._calls = 0

    async def resolve(self, names: Sequence[str]) -> Sequence[str | None]:
        self._calls += 1
        if self._calls % 3 == 0:
            raise KeyError("the inventory is unavailable (simulated)")
        return ["/default-region/default-rack"] * len(names)


def draw_flaky_settings(rng: Random, program: str) -> dict[str, Any]:
    """Choose client settings that may break bookie placement. Any client may get `FlakyResolver`, and a client that
    recovers ledgers may also get `REFUSES_REPLACEMENTS`."""
    settings: dict[str, Any] = {}
    if rng.random() < 0.2:
        settings["reppDnsResolverClass"] = f"{__name__}:{FlakyResolver.__name__}"
    if program == "readers" and rng.random() < 0.2:
        settings |= REFUSES_REPLACEMENTS
    return settings


REFUSES_REPLACEMENTS: Mapping[str, Any] = {
    "ensemblePlacementPolicy": "RegionAwareEnsemblePlacementPolicy",
    "reppMinimumRegionsForDurability": 2,
}
"""Client settings under which every bookie replacement fails: the policy needs two regions, and the cluster has one."""
