"""Mutations that show only with default settings, well-filled disks, lasting faults or an operator."""

from bookkeeper.autorecovery.space import Space
from bookkeeper.bookie.repair.log_checks import LogChecks
from bookkeeper.bookie.repair.scrubber import Scrubber
from bookkeeper.bookie.repair.unnoticed import UnnoticedGaps
from bookkeeper.bookie.returned_disks import TakeBacks
from bookkeeper.bookie.storage.storage import LedgerStorage
from tests.simulator.faults.lasting import BAD_SECTOR, BOOKIE_AWAY, DISK_AWAY, MACHINE_DIES
from tests.simulator.workloads.production.configuration import MOVE_PARTLY
from tests.support.substitutes import substitute_regardless

from .registry import mutation, returning
from .searches import Seeds


def runs_with(*faults, violation=""):
    return Seeds("combined", production=True, faults=faults, violation=violation, limit=100)


@mutation(runs_with(DISK_AWAY))
def disks_are_substituted_for_good(monkeypatch):
    """A substitute is made without peers or space for it, and the disk is not taken back."""
    substitute_regardless(monkeypatch, temporary=False)


@mutation(runs_with(DISK_AWAY, violation="disk-failed"))
def returned_disks_stay_unused(monkeypatch):
    monkeypatch.setattr(TakeBacks, "request", lambda *_: False)


@mutation(runs_with(MACHINE_DIES, violation="read-only"))
def repair_ignores_space(monkeypatch):
    monkeypatch.setattr(Space, "_exceeds", lambda *_: False)


@mutation(runs_with(BAD_SECTOR, violation="cannot serve"), runs_with(MOVE_PARTLY, violation="cannot serve"))
def unreadable_entries_are_not_reported(monkeypatch):
    """The scrubber goes too, because it finds a bad sector by itself."""
    monkeypatch.setattr(Scrubber, "run", returning(None))
    monkeypatch.setattr(LogChecks, "start", lambda *_: None)
    monkeypatch.setattr(LedgerStorage, "set_damage_listener", lambda *_: None)


@mutation(runs_with(BOOKIE_AWAY, violation="cannot serve"))
def only_writers_mark_missed_entries(monkeypatch):
    monkeypatch.setattr(UnnoticedGaps, "start", lambda *_: None)
