"""Brokers and Kafka clients on simulated machines. Needs the `broker` extra."""
