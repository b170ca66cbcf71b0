"""Errors of offloaded segments."""

from ...errors import StreamError, UnsafeOperationError


class ArchiveError(StreamError):
    """The file of an offloaded segment is missing, damaged or unreadable, or pyarrow is not installed."""


class OffloadedFilesError(StreamError, UnsafeOperationError):
    """A stream or topic is not deleted, because the user must first decide about its offloaded files."""
