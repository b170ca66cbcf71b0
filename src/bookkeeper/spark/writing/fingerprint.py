"""What a batch was made from: a hash of the query's offsets, out of its checkpoint (spec streams §17.6).

Two batches of one number are the same if they read the same. If a checkpoint is put back to an older state, its query
counts on from there, and reads on: the next batches have numbers that were published already, made of other data.

`<checkpoint>/offsets/<batch>` begins with a version and a header, which has the time; the lines behind them are the
offsets of the sources. A file source's offset only numbers a list of files in `<checkpoint>/sources`, so a hash of that
list is appended after a `+`.
"""

from __future__ import annotations

import hashlib
import logging
import re

log = logging.getLogger(__name__)

HEAD = 2
"""Lines before the offsets."""

_FILE_OFFSET = re.compile(rb'(?:([\w-]+):)?\{"logOffset":(\d+)\}')


def fingerprint_of(offsets: bytes) -> str | None:
    """Of the text of a batch's offsets; None if it is none."""
    lines = offsets.split(b"\n")
    if len(lines) <= HEAD or not lines[0].startswith(b"v"):
        return None
    return hashlib.sha256(b"\n".join(lines[HEAD:])).hexdigest()


def read_fingerprint(checkpoint: str | None, batch: int) -> str | None:
    """Of a batch; None: the checkpoint is not known here, or cannot be read. Then its rows identify it."""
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
