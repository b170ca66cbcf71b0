"""Adds ledger directories to a stopped bookie, and moves data onto them.

DbLedgerStorage needs each ledger in directory `ledger id mod number of directories`, so ledgers are moved. The
Interleaved and Sorted engines find an entry log in any directory, so whole logs are moved. `procedure` orders the steps
so that they can be resumed.
"""
