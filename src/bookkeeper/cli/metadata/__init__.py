"""`bookkeeper metadata`: backup and restore.

commands    arguments and output
backup      writes and verifies a backup file
restore     loads one into a store
namespaces  finds, reads and rewrites stream namespaces
"""

from .commands import app

__all__ = ["app"]
