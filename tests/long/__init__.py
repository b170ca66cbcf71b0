"""Demos, benchmarks and installations, run as a user runs them. Part of the release set."""
