"""Copying entries from bookies that have them to those that need them.

copy     which entries are written to which bookies
sources  reading and verifying them
pace     throttling, by a byte rate or a share of the time
"""
