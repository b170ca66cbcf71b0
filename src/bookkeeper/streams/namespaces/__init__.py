"""Finds namespaces: their addresses, their clusters and their federated parts (spec streams §2, §11)."""
