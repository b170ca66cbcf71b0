"""Pages: the metadata of consecutive completed segments, stored as one record (spec streams §4.5). No I/O.

    ledgers/logrecs_<first number>_<last number>_page    `HEADER`, then one segment record per line
    ledgers/logrecs_<first number>_<last number><`MERGED`>_page    `MERGED_HEADER`, then one merged segment (§10.8)

A page stays in the segment list, and its header reads as segment version 255. A client that does not know pages
therefore fails on it, and cannot take the remaining segments for the whole stream.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import lru_cache

from ...errors import StreamMetadataError
from .paths import completed_name

HEADER = b"255;segment page v1, needs a newer client"
MERGED_HEADER = b"255;merged segment v1, needs a newer client"
SUFFIX = "_page"
MERGED = "_merged_needs_a_newer_client"
"""In a page's name. Some errors of earlier releases quote only that."""
MERGED_SUFFIX = MERGED + SUFFIX

_NAME = re.compile(rf"logrecs_(\d{{18}})_(\d{{18}})(?:{MERGED})?_page\Z", re.ASCII)


def page_name(first: int, last: int, *, merged: bool = False) -> str:
    return f"{completed_name(first)}_{last:018d}{MERGED_SUFFIX if merged else SUFFIX}"


def is_page(name: str) -> bool:
    return name.endswith(SUFFIX)


def is_merged(name: str) -> bool:
    return name.endswith(MERGED_SUFFIX)


@lru_cache(maxsize=4096)
def page_numbers(name: str) -> range:
    """Parse the range of segment numbers from a page's name. Raises `StreamMetadataError`."""
    match = _NAME.search(name)
    numbers = range(0) if match is None else range(int(match[1]), int(match[2]) + 1)
    if not numbers:  # the name is malformed, or its last number is below its first
        raise StreamMetadataError(f"{name} is not a valid name for a segment page")
    return numbers


def count_segments(names: Sequence[str]) -> int:
    """Count the segments that these record names stand for. A merged segment counts once."""
    return len(names) + sum(len(page_numbers(name)) - 1 for name in _pages(names) if not is_merged(name))


def count_numbers(names: Sequence[str]) -> int:
    """Count the segment numbers that these record names stand for."""
    return len(names) + sum(len(page_numbers(name)) - 1 for name in _pages(names))


def _pages(names: Sequence[str]) -> Iterable[str]:
    may_have_pages = SUFFIX in "".join(names)  # most lists have none, which one search of all names shows fastest
    return filter(is_page, names) if may_have_pages else ()


def encode_page(records: Sequence[bytes], *, merged: bool = False) -> bytes:
    return b"\n".join([MERGED_HEADER if merged else HEADER, *records])


def segment_records(name: str, data: bytes) -> list[bytes]:
    """Return the encoded metadata of each segment that one record holds. Raises `StreamMetadataError`."""
    if not is_page(name):
        return [data]
    header, *records = data.split(b"\n")
    expected_header = MERGED_HEADER if is_merged(name) else HEADER
    if header != expected_header:
        raise StreamMetadataError(f"segment page {name} has the unknown header {header[:60]!r}; upgrade this client")
    if len(records) != count_segments([name]):
        raise StreamMetadataError(f"segment page {name} is damaged: it has {len(records)} records")
    return records
