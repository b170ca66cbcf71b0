"""Mutations that disable a safeguard in every real process of the chaos campaign."""

from tests.chaos.reverts import REVERTS

from .registry import mutation
from .searches import Chaos


def safeguard(name, scenario):
    @mutation(Chaos(name, scenario), name=f"no_{name.replace('-', '_')}_safeguard")
    def disable(monkeypatch):
        for target, replacement in REVERTS[name].items():
            monkeypatch.setattr(f"bookkeeper.{target}", replacement)


safeguard("fresh-reads", "take_over_during_lag")
safeguard("empty-bookie", "replace_disks_under_idle_writer")
safeguard("cluster-identity", "reinitialise_metadata")
safeguard("directory-identity", "swap_mounts")
safeguard("bookie-identity", "reuse_address")
safeguard("rollback-detection", "roll_back_disks")
