"""Checks that a table of change events has one row per primary key, and that new keys can be compared with its own.

Releases up to 0.6.0 stored a row twice if its key's encoding changed. So the job reads all keys of such a table once,
and again at each start while it finds a fault. It only reports these, because a deletion may have been missed as well.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa
from pandas.util import hash_array

from ...errors import JobError
from .columns import KEY
from .exchange import Exchange, Piece, by_shard, pieces, read_rows
from .formats import DataFile
from .keys import KINDS, Keys, conflict_among
from .layout import FILE_BYTES, packed, total_size
from .registry import connected
from .rows import RowReader, with_members
from .state import State
from .table import Table
from .tasks import Staged

_HASHES = pa.schema({"first": pa.uint64(), "second": pa.uint64()})
"""Two hashes stand for an identity, because a large table would have collisions of one."""
_MAX_SHARDS = 1024
_NEW_TABLE = "start a new table with -o startingOffsets=latest, and then take a new snapshot"


@dataclass(frozen=True)
class _Audit:
    reader: RowReader
    registry: Mapping[str, str] | None
    version: int
    shards: int

    def read(self, files: Sequence[DataFile]) -> tuple[set[str], Exchange]:
        """Return the kinds of some files' keys, and their hashes by shard."""
        storage, batches = self.reader.storage, []
        with connected(self.registry) as registry:
            keys = Keys(registry, primary_key=True)
            for file in files:
                for _, rows, deleted in with_members(self.reader.record_columns(file, [KEY]), file.deleted(storage)):
                    found = keys.identities(rows[KEY].filter(~deleted).drop_null()).to_numpy(zero_copy_only=False)
                    hashes = [hash_array(found, hash_key=name * 16, categorize=False) for name in "12"]
                    batches.append(pa.record_batch(hashes, _HASHES))
        hashed = pa.Table.from_batches(batches, _HASHES)
        slots = by_shard(hashed, hashed["first"].to_numpy(), self.shards)
        return keys.kinds, Exchange.write(storage, self.version, slots, self.shards)

    def count(self, unit: Sequence[Piece | bytes]) -> int:
        """Count the keys of one shard that have several rows."""
        hashed = pa.Table.from_batches(read_rows(self.reader.storage, unit, _HASHES), _HASHES)
        counts = hashed.group_by(_HASHES.names, use_threads=False).aggregate([([], "count_all")])["count_all"]
        return int(np.count_nonzero(counts.to_numpy() > 1))


def audit_keys(table: Table, registry: Mapping[str, str] | None, *, again: bool) -> None:
    """Store the kinds of keys and the count of duplicates if they are unknown, or `again` if they showed a fault."""
    state = table.state
    if (state.key_kinds is not None and not (again and key_faults(state))) or not (files := table.format.files()):
        return
    size = total_size(files)
    audit = _Audit(table.reader, registry, table.next_version(), min(math.ceil(size / FILE_BYTES), _MAX_SHARDS))
    found = table.run(packed(files), audit.read, size)
    exchanges = [exchange for _, exchange in found]
    counts = table.run([pieces(exchanges, shard) for shard in range(audit.shards)], audit.count, total_size(exchanges))
    kinds = sorted({kind for some, _ in found for kind in some})
    table.rearrange(replace(state, key_kinds=kinds, duplicate_keys=sum(counts) or None))


def key_faults(state: State) -> list[str]:
    """Describe what the last audit has found."""
    faults = []
    if state.duplicate_keys:
        faults.append(
            f"{state.duplicate_keys:,} primary keys have several rows, and deleted rows may remain, because an earlier "
            f"release has missed a changed encoding; a key's next change corrects its row, or {_NEW_TABLE}"
        )
    if state.job["debezium"] and (pair := conflict_among((), set(state.key_kinds or ()) - {"unknown"})):
        faults.append(f"its keys are both {KINDS[pair[0]]} and {KINDS[pair[1]]}, so rows may exist twice; {_NEW_TABLE}")
    return faults


def with_keys(table: Table, state: State, staged: Sequence[Staged]) -> tuple[State, list[str]]:
    """Remember the kinds and the columns of a batch's keys, and describe any new kind.

    Raises `JobError` if primary keys have changed so that no stored one would match.
    """
    name, known, keys = table.format.name, state.key_kinds or (), [each.keys for each in staged if each.keys]
    kinds = {kind for each in keys for kind in each.kinds}
    if state.job["debezium"] and (pair := conflict_among(known, kinds)):
        raise JobError(
            f"table {name}: the key's encoding has changed between {KINDS[pair[0]]} and {KINDS[pair[1]]}, which cannot "
            f"be compared; check the connector's key.converter and --registry, or {_NEW_TABLE}"
        )
    seen = {names for each in keys for names in each.columns}
    seen |= set() if state.key_columns is None else {tuple(state.key_columns)}
    if len(seen) > 1:
        first, second, *_ = (", ".join(names) or "one column" for names in sorted(seen))
        raise JobError(f"table {name}: the primary key has changed between ({first}) and ({second}); {_NEW_TABLE}")
    every, warnings = sorted(kinds.union(known)), []
    if len(every) > max(1, len(known)) and not state.job["debezium"]:
        warnings.append(
            f"its keys are now {' and '.join(KINDS.get(each, each) for each in every)}; a key that has changed its "
            "kind neither replaces nor deletes its earlier row, so use a new table if a serializer has changed"
        )
    return replace(state, key_columns=min(seen, default=None), key_kinds=every), warnings
