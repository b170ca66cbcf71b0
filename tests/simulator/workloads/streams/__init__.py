"""Streams on simulated machines."""
