"""Resolves the Spark session's time zone, and converts local times to instants."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta, tzinfo
from pathlib import Path
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import numpy as np
import pyarrow as pa

from ..streams.formats import buffers
from .errors import OptionError

SETTING = "spark.sql.session.timeZone"
INSTANT = pa.timestamp("us", "UTC")

_DAY = 86_400_000_000
_EPOCH, _MICROSECOND = datetime(1970, 1, 1), timedelta(microseconds=1)
_FIRST, _LAST = ((each - _EPOCH) // _MICROSECOND for each in (datetime.min, datetime.max))


def zone_named(name: str | None) -> tzinfo:
    """Parse a time zone's region or offset. None means the machine's zone, Spark's default. Raises `OptionError`."""
    if name is None:
        with suppress(OptionError, KeyError):
            return zone_named(os.environ["TZ"].removeprefix(":"))
        with suppress(OSError, ValueError), Path("/etc/localtime").open("rb") as file:
            return ZoneInfo.from_file(file)
        return UTC
    if offset := re.fullmatch(r"(?:UTC?|GMT|Z)?(?:([-+])(\d\d?):?(\d\d)?)?", name):
        zone = datetime.strptime(f"{offset[1] or '+'}{offset[2] or 0:0>2}{offset[3] or '00'}", "%z").tzinfo
        assert zone is not None
        return zone
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError):
        raise OptionError(f"{SETTING}={name} is unknown: use a region such as Europe/Paris") from None


def instants(local: pa.Array, zone: tzinfo) -> tuple[pa.Array, buffers.Mask]:
    """Convert local dates or times in `zone` to instants as Spark does. Also return which ones a clock change skips.

    Arrow's own conversion ignores the rules that apply after the last transition listed in a zone's file.
    """
    valid = buffers.validity(local)
    micros = np.where(valid, buffers.unwrap(local.cast(pa.timestamp("us")), np.int64), 0)
    skipped = np.zeros(len(micros), np.bool_)
    if (fixed := zone.utcoffset(None)) is not None:
        return buffers.wrap(micros - fixed // _MICROSECOND, INSTANT, valid), skipped
    days, day_of = np.unique(micros // _DAY, return_inverse=True)
    ends = np.array([(_offset(zone, day * _DAY), _offset(zone, (day + 1) * _DAY - 1, 1)) for day in days.tolist()])
    ends = ends.astype(np.int64).reshape(-1, 2)
    offsets = ends[day_of, 0]
    for row in np.flatnonzero(offsets != ends[day_of, 1]).tolist():  # days with a clock change
        offsets[row] = _offset(zone, int(micros[row]))
        skipped[row] = valid[row] and offsets[row] < _offset(zone, int(micros[row]), 1)
    return buffers.wrap(micros - offsets, INSTANT, valid), skipped


def _offset(zone: tzinfo, micros: int, fold: int = 0) -> int:
    time = _EPOCH + _MICROSECOND * min(max(micros, _FIRST), _LAST)
    return (zone.utcoffset(time.replace(fold=fold)) or timedelta()) // _MICROSECOND
