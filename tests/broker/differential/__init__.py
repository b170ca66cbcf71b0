"""Sends the same seeded requests to the broker and to Apache Kafka, and compares responses and stored state.

`python -m tests.broker.differential --help` describes a longer run than that of `make test-interop`.
"""
