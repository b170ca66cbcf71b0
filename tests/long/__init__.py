"""Demos, benchmarks and installations, run as a user runs them. Part of `make test-long`."""
