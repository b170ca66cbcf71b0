"""Kafka's transactions: their rules, their coordinator, and the work of their participants (spec broker §10)."""
