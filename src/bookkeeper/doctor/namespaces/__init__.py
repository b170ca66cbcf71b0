"""Checks of streams, topics, groups and brokers. They only read."""
