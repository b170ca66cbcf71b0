"""Identifies a micro-batch's input by hashing the source offsets in its checkpoint (spec streams §17.6).

A query whose checkpoint was restored reuses published batch ids for other data. The fingerprint distinguishes such a
batch from a replay.

`<checkpoint>/offsets/<batch>` has a version line, a header with the time, and then the offsets of the sources. A file
source's offset only numbers a list of files in `<checkpoint>/sources`, so a hash of that
list is appended after a `+`.
"""

from __future__ import annotations

import hashlib
import logging
import re

log = logging.getLogger(__name__)

HEAD = 2
"""The number of lines that precede the offsets in a checkpoint's offset file."""

_FILE_OFFSET = re.compile(rb'(?:([\w-]+):)?\{"logOffset":(\d+)\}')


def fingerprint_of(offsets: bytes) -> str | None:
    """Hash the source offsets in the content of an offset file. Returns None for an unknown format."""
    lines = offsets.split(b"\n")
    if len(lines) <= HEAD or not lines[0].startswith(b"v"):
        return None
    return hashlib.sha256(b"\n".join(lines[HEAD:])).hexdigest()


def read_fingerprint(checkpoint: str | None, batch: int) -> str | None:
    """Return the fingerprint of a batch's input, or None if the checkpoint is unknown or unreadable."""
    if checkpoint is None:
        return None
    import pyarrow as pa

    from ...streams.archive.location import Location, LocationError

    try:
        location = Location.parse(checkpoint)
        if location.scheme == "s3a":
            return None  # this process lacks the session's endpoint and credentials
        files, root = location.open()
        with files.open_input_stream(f"{root}/offsets/{batch}") as stream:
            offsets = stream.read()
        found = fingerprint_of(offsets)
        for index, line in enumerate(offsets.split(b"\n")[HEAD:]):
            if found is not None and (offset := _FILE_OFFSET.fullmatch(line)):
                path = f"{root}/sources/{offset[1].decode() if offset[1] else index}/{int(offset[2])}"
                with files.open_input_stream(
                    path if files.get_file_info(path).is_file else f"{path}.compact"
                ) as listed:
                    found += "+" + hashlib.file_digest(listed, "sha256").hexdigest()[:32]
        return found
    except (OSError, pa.ArrowException, ValueError, LocationError) as error:
        log.info("batch %d is identified by its rows, because its checkpoint cannot be read: %s", batch, error)
        return None
