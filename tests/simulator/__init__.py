"""Deterministic simulation: unmodified bookies and clients run in one thread, in virtual time, under injected faults.

A seed determines the whole run, so every failure can be replayed and shrunk. A workload uses a cluster in the simulated
world while faults are injected, and checkers report the first violation of a guarantee.
"""
