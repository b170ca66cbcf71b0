"""Diagnoses a cluster's bookies and ledgers, and suggests a remedy for each problem.

An inspection reads the cluster's state into a snapshot, without changing anything. Each check is a pure function of
that snapshot. `Admin.diagnose` adds the checks of streams and topics.
"""
