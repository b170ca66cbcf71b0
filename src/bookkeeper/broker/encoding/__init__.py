"""Encodes and decodes Kafka's messages and record batches. No I/O."""
