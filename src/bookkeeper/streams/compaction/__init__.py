"""Removes the records of a keyed stream that a later record with the same key supersedes (spec streams §10.7).

It needs no stream lock, and does not disturb the writer.
"""
