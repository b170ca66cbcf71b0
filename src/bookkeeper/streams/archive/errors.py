"""Errors of offloaded segments."""

from ...errors import StreamError


class ArchiveError(StreamError):
    """The file of an offloaded segment is missing, damaged or unreadable, or pyarrow is not installed."""
