"""Checks a namespace for ledgers that no stream references. Reads only."""

from __future__ import annotations

import shlex

from ... import Namespace
from ...streams.catalog.intents import read_intents
from ..findings import Finding, Severity
from ..snapshot import LedgerTally
from ..wording import some_ledgers

ORPHAN_AGE_MS = 60_000
"""Minimum age of a reported unused ledger. A younger one probably belongs to a writer that is starting a segment."""


async def orphan_findings(namespace: Namespace) -> list[Finding]:
    intents, now = await read_intents(namespace.context.tree, namespace.path) or (), namespace.context.runtime.wall_ms()
    kept, unused, found = LedgerTally(), LedgerTally(), []
    for each in intents:
        if each.intent.has_entries:
            kept.add(each.ledger_id)
        elif each.claimed or now - each.intent.time > ORPHAN_AGE_MS:
            unused.add(each.ledger_id)
    maintain = f"`bookkeeper stream maintain --namespace {shlex.quote(namespace.path)}`"
    if kept.count:
        what = f"{some_ledgers(kept)} with entries, which no stream of {namespace.path} references"
        delete = "`bookkeeper ledger delete LEDGER --ignore-stream`"
        advice = f"restore a newer backup, or save the entries, run {delete} and {maintain}"
        found.append(Finding("orphan-entries", Severity.WARNING, f"the cluster has {what}", advice))
    if unused.count:
        what = f"crashed writers of {namespace.path} left up to {some_ledgers(unused)} unused"
        found.append(Finding("orphan-ledgers", Severity.NOTE, what, f"{maintain} deletes them after a grace period"))
    return found
