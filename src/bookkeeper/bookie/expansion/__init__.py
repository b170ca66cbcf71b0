"""Adds ledger directories to a stopped bookie.

procedure  the checks, and the order of steps that makes an interruption harmless
ledgers    DbLedgerStorage: moves each ledger to the directory that its id now selects
logs       the other engines: moves entry logs to even out the disks
"""
