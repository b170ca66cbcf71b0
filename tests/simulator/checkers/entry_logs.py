"""Checks that punching and crashes leave every entry log fit for a rebuild of the index (spec safety BI-27).

Reads go through the index, so they would not notice a hole that no filler covers.
"""

from __future__ import annotations

from struct import Struct

from .history import Violation

_HEAD, _NUMBER = Struct(">iqq"), Struct(">q")
_MAP_OFFSET, _COUNT, _PUNCHED_COUNT, _FIRST_RECORD = 8, 44, 76, 1024


def check_sealed_log(path: str, data: bytes) -> int:
    """Walk a log as other implementations do, and return its number of fillers. Ignores an unsealed log."""
    if len(data) < _FIRST_RECORD or not (end := _NUMBER.unpack_from(data, _MAP_OFFSET)[0]):
        return 0
    offset, entries, fillers, covered = _FIRST_RECORD, 0, 0, 0
    while offset < end:
        size, ledger_id, entry_id = _HEAD.unpack_from(data, offset)
        if size < _HEAD.size - 4 or offset + 4 + size > end:
            raise Violation(f"a scan of {path} finds no record at offset {offset}")
        if ledger_id == -1:
            fillers, covered = fillers + 1, covered + (entry_id & 0xFFFFFFFF)
        else:
            entries += 1
        offset += 4 + size
    count, punched_count = (_NUMBER.unpack_from(data, at)[0] for at in (_COUNT, _PUNCHED_COUNT))
    if count != entries and (count, punched_count) != (-1, entries + covered):
        raise Violation(f"a scan of {path} finds {entries} + {covered} records, not {count} or {punched_count}")
    return fillers
