"""A mutex for state that several workers share. The event loop never takes one.

The simulation runs each worker call in one piece, so a lock is never contended there.
"""

from threading import Lock

__all__ = ["Lock"]
