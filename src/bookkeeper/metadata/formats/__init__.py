"""Encodes and parses the values in the metadata store (spec metadata §2, §3, §4.3, §7.3, §8, §9.1)."""
