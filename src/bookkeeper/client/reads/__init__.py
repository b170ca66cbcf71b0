"""Reads entries and the last add confirmed (LAC) from a ledger's replicas (spec client §9).

All reads build on the `fetch` module. The `columns` and `arrow` modules need NumPy, so import them only on demand.
"""
