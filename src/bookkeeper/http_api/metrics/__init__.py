"""Exports a process's metrics in Prometheus's text format (spec autorecovery-admin §10)."""
