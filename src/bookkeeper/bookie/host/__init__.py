"""A bookie's identity, registration, directories and disks (spec bookie-server §1).

These modules decide whether a bookie may start on its directories, and whether it is writable or read-only.
"""
