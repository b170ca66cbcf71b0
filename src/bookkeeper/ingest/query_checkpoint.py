"""Reads the checkpoint of a Structured Streaming query, which is what earlier releases of ingest wrote."""

from __future__ import annotations

import json

from pyarrow import fs

from ..spark.errors import JobError
from ..spark.files import locate
from ..streams.formats.sink_marker import Marker
from .files.listing import spark_log


def query_id(files: fs.FileSystem, root: str) -> str | None:
    """Return the id of the streaming query whose checkpoint is in the directory `root`, if any."""
    if not files.get_file_info(f"{root}/metadata").is_file:
        return None
    with files.open_input_stream(f"{root}/metadata") as stream:
        return str(json.loads(stream.read())["id"])


def stored_files(files: fs.FileSystem, root: str, marker: Marker | None) -> dict[str, int]:
    """Read a streaming query's checkpoint, and return the modification time of each file that the query ingested.

    `marker` is the sink's last commit, which may be one batch ahead of the checkpoint. Raises `JobError`.
    """
    commits = files.get_file_info(fs.FileSelector(f"{root}/commits", allow_not_found=True))
    last = max([marker.epoch if marker else -1, *(int(each.base_name) for each in commits if each.base_name.isdigit())])
    if last < 0:
        return {}
    if not files.get_file_info(f"{root}/offsets/{last}").is_file:
        raise JobError(
            f"the checkpoint {root} lacks batch {last}, so it was restored from a backup; use the newest copy"
        )
    with files.open_input_stream(f"{root}/offsets/{last}") as stream:
        end = json.loads(stream.read().splitlines()[2])["logOffset"]
    entries = [each for each in spark_log(files, f"{root}/sources/0") if each["batchId"] <= end]
    if not any(each["batchId"] == end for each in entries):
        raise ValueError(f"sources/0 lacks batch {end}")
    return {locate(each["path"]).name: each["timestamp"] for each in entries}
