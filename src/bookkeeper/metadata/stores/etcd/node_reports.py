"""Reads why nodes cannot run etcd, from the reports that they keep outside the scope (spec cluster §2)."""

from __future__ import annotations

from typing import NamedTuple

from ....errors import MetadataError
from ....record_format import RecordFormat
from .connection import Connection
from .keys import prefixed
from .messages import RANGE

PREFIX = b"/nodes/present/"


class _Report(NamedTuple):
    problem: str


_FORMAT = RecordFormat(_Report, "node's report")


async def read_unfit(connection: Connection) -> dict[str, str]:
    """Return the reasons by machine, or none if the reports cannot be read."""
    start, end = prefixed(PREFIX)
    try:
        found = (await connection.call(RANGE, {"key": start, "range_end": end})).kvs
    except MetadataError:
        return {}
    reports = {each.key[len(PREFIX) :].decode(errors="replace"): _FORMAT.decode_or_none(each.value) for each in found}
    return {host: each.problem for host, each in reports.items() if each and each.problem}
