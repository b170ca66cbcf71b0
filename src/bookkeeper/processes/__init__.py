"""Starts and supervises processes on this machine: local clusters, and the instances of a bookie."""
