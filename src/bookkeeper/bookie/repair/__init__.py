"""Restores lost or damaged entries from other bookies (BP-46; spec bookie-server §5.6, bookie-storage §11.5).

*Lost data.* A bookie can lose acknowledged writes in two ways: it crashes while `journalWriteData` or `journalSyncData`
is false, or one of its disks is replaced. Either endangers the ledger itself. A lost fence lets a fenced writer
continue, and "no such entry" for a lost entry lets recovery close the ledger too early. Handling a crash needs
`dataIntegrityChecking`. An empty disk is always handled, even on a new bookie, which may reuse another's id or address:

    1. detect an unclean shutdown (`host.dirty`), or missing files or cookies (`lost_files`)
    2. replay the journals, which hold synced fences even when entries bypass them
    3. durably flag the storage as needing an integrity check
    4. fence ledgers and put them in limbo (`protection`)
    5. flush, which makes the fences and limbo durable
    6. write missing cookies and this run's DIRTY marker, and start serving
    7. recover the fenced ledgers in limbo that are not closed, as any client would (`refill`)
    8. copy the missing entries from other bookies
    9. flush the copies, then take the ledger out of limbo
    10. when no ledger is left, flush again and clear the flag

From step 6 to step 9 the bookie serves the entries that it has and responds "unknown" for the others, which recovery
does not count as absent. Closed ledgers are fenced too, because their writers may still send (spec safety §2.2). Java
skips them, and can lose an entry that way.

After a crash, the next start begins at step 1 if the marker or the missing cookies are still there. Otherwise it finds
the flag and resumes at step 7.

This tolerates ack quorum - 1 simultaneous losses per ledger. Beyond that, recovery fails instead of closing a ledger
before an acknowledged entry.

*Damaged data.* Client reads and the `scrubber` report damaged entries to the `repairer`, which replaces them with a
verified copy. Refill and repair both store entries through `restore.Restorer`.
"""
