"""Workloads that test streams (logs made of ledgers): writing, publishing, truncation and delivery to consumers."""
