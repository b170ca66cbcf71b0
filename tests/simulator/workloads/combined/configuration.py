"""Draws the configuration of a combined run: a random subset of all workloads, operator procedures and faults."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

from bookkeeper.bookie.storage.engines import DB, ENGINES

from ...checkers.compaction import COMPACTED_STREAM, COMPACTED_TOPIC, TOMBSTONE_EXPIRED
from ...checkers.isolation import HOSTILE_SETTINGS
from ...checkers.records import MERGED
from ...checkers.wire import PUSHED
from ...faults import data_loss, outages
from ...faults.lasting import LASTING
from ...faults.machines import CUT_OFF_MACHINE, PAUSE_MACHINE, POWER_OFF_MACHINE, RESTART_MACHINE, SKEW_MACHINE
from ...faults.network import DELAY_BOOKIE
from ...faults.plan import COMPACTION_STEP, KINDS, MORE_TRIGGERS, Target
from ...faults.store import REFUSE_RECORDS, STALL
from ..ledgers.configuration import (
    BASIC_FAULTS,
    EARLY_ACKS,
    HARDENING_FAULTS,
    Configuration,
    draw_basic,
    draw_index_settings,
    subset,
)
from ..options import Options
from ..planned_faults import PACKING
from .drains import DRAINED
from .liveness import STRANDED
from .machines import MACHINE_RESTARTED
from .steady import KEPT_PACE, SKIPPED

FAULTS = tuple(sorted(KINDS.keys() - set(LASTING)))
WORKLOADS = ("ledgers", "streams", "sink", "brokers", "groups")
PROCEDURES = (
    "rebalance",
    "drain",
    "shell recover",
    "restore",
    "replace disks",
    "reuse a name",
    "truncate",
    MACHINE_RESTARTED,
    DRAINED,
)
BACKGROUND = (
    "consumer group",
    "retention",
    "autorecovery",
    "surplus copies dropped",
    "holes punched",
    "stale reads",
    MERGED,
    PACKING,
    PUSHED,
    SKIPPED,
    KEPT_PACE,
)
COMPACTION = (COMPACTED_STREAM, COMPACTED_TOPIC, TOMBSTONE_EXPIRED, "subscriber", "a crash during compaction")

FEATURES = (*WORKLOADS, *PROCEDURES, *BACKGROUND, *COMPACTION, *ENGINES, "striped", "unstriped", STRANDED, *FAULTS)
"""Everything that a run can report with `World.feature`. Two features *meet* if both take effect in one run."""

STREAM_QUORUMS = ((3, 3, 2), (3, 3, 2), (3, 2, 2), (2, 2, 2))
CLUSTER_PROGRAMS = ("rebalancers", "recoverers", "healers", "replacers", "hostiles")
KEYED_WRITERS = {"keyed writers", "keyed producers"}
STREAM_WRITERS = {"stream writers", "sinks", "brokers", *KEYED_WRITERS}
LEDGER_READERS = ("readers", "followers", "browsers", "samplers", "deleters")


def draw_combined(rng: random.Random, options: Options) -> Configuration:
    """Choose a run's configuration. An option such as `healing` makes its feature part of every run."""
    run = draw_basic(rng, options)
    run.variant, run.triggers = "combined", run.triggers + MORE_TRIGGERS
    run.seconds, run.fault_count = rng.choice((8.0, 12.0, 16.0)), rng.choice((0, 4, 8, 12))
    run.total, run.entries, run.spares = rng.choice((40, 120)), rng.choice((5, 15, 40)), 1
    run.stream_quorums = rng.choice(STREAM_QUORUMS)
    run.longest_restart = rng.choice((0.3, 5.0))
    run.stale_reads |= rng.random() < 0.2
    run.world = replace(run.world, network=replace(run.world.network, latency=0.0005, spread=rng.choice((0.001, 0.01))))
    run.settings |= draw_index_settings(rng) | _draw_background(rng)
    _add_programs(rng, run, options)
    run.kinds = (*subset(rng, BASIC_FAULTS, 0.2), *subset(rng, ("pause client", STALL, STALL)))
    run.kinds += subset(rng, ("power off client", "cut off client"), 0.15)
    if rng.random() < 0.4 or options.hardening:
        run.kinds += subset(rng, HARDENING_FAULTS, 0.25)
    if run.quorums[2] > 1:
        _add_losses(rng, run, options)
    if not run.tolerates_corruption:
        run.kinds = tuple(kind for kind in run.kinds if KINDS[kind].target is not Target.VICTIM)
    engines = [rng.choice(list(ENGINES)) for _ in range(run.bookies)]
    journaled = run.settings.get("journalWriteData", True)  # only Db can run without a journal
    run.engines = tuple((options.engine or engine) if journaled else DB for engine in engines)
    run.strands = rng.random() < 0.25 and not run.restores
    if rng.random() < 0.3 and not run.acknowledges_early:
        _add_outages(rng, run)
    if "diskFailureTimeoutSec" in run.settings:  # a longer hang at startup would cost several bookies a disk
        run.kinds = tuple(kind for kind in run.kinds if kind != outages.PAUSE)
    if rng.random() < 0.15 and options.faults is None:  # without a spare, new segments must name absent bookies
        run.spares = max(0, run.stream_quorums[0] - run.quorums[0])
        run.kinds = tuple(kind for kind in run.kinds if KINDS[kind].target is not Target.VICTIM)
        if not run.acknowledges_early and outages.LONG_OUTAGE not in run.kinds:
            run.kinds += ("stop bookie cleanly", "power off bookie")
    run.kinds = run.kinds or ("pause bookie",)
    if rng.random() < 0.2 or options.compacting:
        _add_compaction(rng, run)
    if options.transacting:
        _add_transactions(rng, run)
    _add_merging(rng, run)
    run.settings["packedFencesThreshold"] = rng.choice((1, 1, 1, 3, 0))
    for add in (_add_groups, _add_machines, _add_draining, _add_holes, _add_slowness):
        add(rng, run)
    _apply_options(rng, run, options)
    return run


def _apply_options(rng: random.Random, run: Configuration, options: Options) -> None:
    if options.restoring and rng.random() < 0.4:
        run.programs["sinks"] = 1
    run.override(options)
    run.settings |= options.settings
    run.client_settings |= options.client_settings


def _draw_background(rng: random.Random) -> dict[str, Any]:
    """Make the bookies' hourly and daily work run every few seconds."""
    seconds = rng.choice((1, 2, 4))
    return {
        "flushInterval": rng.choice((1000, 3000, 10_000)),
        "gcWaitTime": 1000 * seconds,
        "gcOverreplicatedLedgerWaitTime": 500 * seconds,
        "minorCompactionInterval": seconds + 1,
        "majorCompactionInterval": seconds + 2,
    }


def _add_programs(rng: random.Random, run: Configuration, options: Options) -> None:
    workloads = subset(rng, ("ledgers", "streams"), 0.5) + subset(rng, ("sink", "brokers"), 0.2) or ("streams",)
    if options.restoring and workloads == ("ledgers",):
        workloads = ("streams", "sink")
    names = [*subset(rng, ("rebalancers", "recoverers", "healers"), 0.35), *subset(rng, ("replacers",), 0.15)]
    if "ledgers" in workloads:
        names += ["writers", *subset(rng, LEDGER_READERS, 0.2), *subset(rng, ("cancellers", "claimers"), 0.08)]
    else:
        run.quorums = run.stream_quorums
    if "streams" in workloads:
        names += ["stream writers"] * rng.randint(1, 2)
    if "sink" in workloads:
        names.append("sinks")
    if "brokers" in workloads:
        names += [*["brokers"] * rng.randint(1, 2), "producers", "consumers"]
    if workloads != ("ledgers",):
        names += subset(rng, ("maintainers", "stream operators"), 0.65) + subset(rng, ("stream readers",), 0.3)
    run.programs = {name: names.count(name) for name in names}
    run.spares += max(0, run.stream_quorums[0] - run.quorums[0]) + (rng.random() < 0.2)
    run.slow_programs = subset(rng, ("maintainers", "rebalancers", "recoverers", "healers", "sinks"), 0.6)
    run.restores = rng.random() < 0.3 or options.restoring
    if options.healing:
        run.programs["healers"] = 1
    if options.hardening and "ledgers" in workloads:
        run.programs["hostiles"], run.world = 1, replace(run.world, buggify=0.0)
        run.settings |= HOSTILE_SETTINGS
    if run.quorums[2] == 1:
        run.programs.pop("replacers", None)


def _add_draining(rng: random.Random, run: Configuration) -> None:
    if not STREAM_WRITERS.isdisjoint(run.programs) and rng.random() < 0.2:
        run.programs["drainers"] = 1


def _add_holes(rng: random.Random, run: Configuration) -> None:
    """Let bookies punch holes, and sometimes add a client whose deleted ledgers are long enough for that."""
    punches = run.settings["compactionPunchHoles"] = rng.random() < 0.7
    if punches and "writers" in run.programs and rng.random() < 0.6:
        run.programs["expirers"], run.settings["logSizeLimit"] = 1, rng.choice((16 << 10, 64 << 10))


def _add_slowness(rng: random.Random, run: Configuration) -> None:
    """Add slow bookies, with a limit that short runs reach. In some runs, clients poll as older releases do."""
    if rng.random() < 0.3:
        run.client_settings |= {"slowBookieLagSec": rng.choice((0.1, 0.4))}
        run.kinds += (DELAY_BOOKIE,)
    if run.quorums[0] > 1 and rng.random() < (0.2 if run.fault_count or run.world.buggify else 1.0):
        run.programs["steady writers"] = 1
    if rng.random() < 0.15:
        run.client_settings |= {"pushExtensionEnabled": False}


def _add_merging(rng: random.Random, run: Configuration) -> None:
    if not STREAM_WRITERS.isdisjoint(run.programs) and rng.random() < 0.7:
        run.programs["mergers"] = rng.choice((1, 1, 2))
        run.slow_programs += subset(rng, ("mergers",), 0.3)


def _add_groups(rng: random.Random, run: Configuration) -> None:
    """Add clients that create and close ledgers or take over streams concurrently, and faults for their groups."""
    if "writers" in run.programs and rng.random() < 0.4:
        run.programs["groupers"] = 1
        run.kinds += (REFUSE_RECORDS, "store loses answers")
    if "stream writers" in run.programs and rng.random() < 0.25:
        run.programs["takers"] = 1


def _add_machines(rng: random.Random, run: Configuration) -> None:
    """In some runs, give one or two machines a further bookie, and add faults that hit whole machines."""
    if rng.random() >= 0.25:
        return
    machines = [f"machine-{number}" for number in range(1, run.bookies + 1)]
    run.machines = (*machines, machines[0], *subset(rng, (rng.choice(machines),), 0.5))
    run.engines = tuple(run.engines[number % len(run.engines)] for number in range(run.bookies))
    if not run.acknowledges_early and outages.LONG_OUTAGE not in run.kinds:
        run.kinds += (RESTART_MACHINE, POWER_OFF_MACHINE, PAUSE_MACHINE, CUT_OFF_MACHINE)
    run.kinds += (SKEW_MACHINE,) * (1 if STREAM_WRITERS.isdisjoint(run.programs) else 4)


def _add_compaction(rng: random.Random, run: Configuration) -> None:
    """Add compacted streams or a compacted topic. To keep runs short, they usually replace the other applications."""
    if rng.random() < 0.85:
        run.programs = {name: count for name, count in run.programs.items() if name in CLUSTER_PROGRAMS}
    names = [*subset(rng, ("keyed operators", "maintainers"), 0.5), *subset(rng, ("subscribers",), 0.25)]
    if rng.random() < 0.4:
        names += [*["brokers"] * rng.randint(1, 2), "keyed producers", "keyed consumers"]
        names += subset(rng, ("keyed writers", "keyed readers", "compactors"), 0.25)
    else:
        names += ["keyed writers", "keyed readers", *["compactors"] * rng.randint(1, 2)]
    run.programs |= {name: names.count(name) for name in names}
    run.slow_programs += subset(rng, ("compactors", "keyed operators", "keyed readers"), 0.25)
    run.seconds = run.seconds if outages.LONG_OUTAGE in run.kinds else 4 + run.seconds / 2
    run.triggers += (COMPACTION_STEP,) * 6


def _add_transactions(rng: random.Random, run: Configuration) -> None:
    names = ["brokers"] * rng.randint(1, 2) + ["transactional producers"] * rng.randint(1, 3)
    names += subset(rng, ("committed consumers", "committed readers"), 0.7)
    names += subset(rng, ("transaction operators",), 0.5) + subset(rng, ("maintainers",), 0.3)
    run.programs = {name: count for name, count in run.programs.items() if name in CLUSTER_PROGRAMS}
    run.programs |= {name: names.count(name) for name in names}
    run.kinds += (
        subset(rng, ("kill client", "pause client", "expire session"), 0.5) if not run.acknowledges_early else ()
    )


def _add_outages(rng: random.Random, run: Configuration) -> None:
    """Add disk faults that end by themselves, with the default `diskFailurePolicy`."""
    run.settings |= {"diskFailurePolicy": "continue", "diskCheckInterval": 1000, "diskStallTimeoutSec": 3}
    long = rng.random() < 0.15 and not run.restores
    if long or rng.random() < 0.6:
        run.settings["ledgerDirectories"] = "/ledgers1,/ledgers2"
    if long:  # only without a second loss can the former disks prove where an open ledger ends
        run.settings["diskFailureTimeoutSec"] = outages.FAILURE_TIMEOUT
        run.seconds = 16.0
        run.kinds = (*[outages.LONG_OUTAGE] * 3, "kill client", "pause client")
        run.programs.pop("replacers", None)
    else:
        run.kinds += (outages.BRIEF_OUTAGE, outages.FAIL_JOURNAL) * 2 + (outages.PAUSE,)


def _add_losses(rng: random.Random, run: Configuration, options: Options) -> None:
    """Add faults that destroy data, with the settings under which a bookie is meant to survive them."""
    ending_a_bookie = subset(rng, (data_loss.DELETE_FILE, data_loss.TRUNCATE_FILE, data_loss.LOSE_BOOKIE), 0.15)
    run.kinds += ending_a_bookie
    if ending_a_bookie:  # the receipt of the namespace's first policy has the default three copies
        run.spares = max(run.spares, 4 - run.quorums[0])
    if rng.random() < 0.3 or options.replacing:
        run.kinds += (data_loss.FORMAT, data_loss.FORMAT, data_loss.ROLL_BACK)
    if rng.random() < 0.15 or options.scrubbing:
        run.settings |= {"localScrubInterval": 3, "localScrubRateLimit": 0}
        run.kinds += (data_loss.BIT_ROT,)
    if rng.random() < 0.25 or options.failing_disks:
        run.settings |= {
            "diskFailurePolicy": "continue",
            "diskFailureTimeoutSec": outages.FAILURE_TIMEOUT,
            "diskCheckInterval": rng.choice((500, 3000)),
            "ledgerDirectories": "/ledgers1,/ledgers2",
        }
        run.kinds += (*[data_loss.FAIL_DISK] * 4, outages.FAIL_JOURNAL)
    if rng.random() < 0.1 or options.losing:
        run.settings |= {"dataIntegrityChecking": True, "dataIntegrityStampMissingCookies": True}
        run.settings |= rng.choice((*EARLY_ACKS, {}))
        if run.acknowledges_early:  # any crash then loses data, and only one bookie at a time may
            run.kinds = tuple(kind for kind in run.kinds if KINDS[kind].lossless)
        run.kinds += (data_loss.LOSE_UNSYNCED, data_loss.LOSE_DISK)
