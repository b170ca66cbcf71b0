"""Compares the delivery reports of librdkafka and Java's producer with the log, while three nodes and their links fail.

The clients have default settings, with idempotence. `python -m tests.broker.deliveries --minutes 30` runs it.
"""
