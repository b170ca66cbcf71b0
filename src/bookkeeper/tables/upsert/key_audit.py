"""Checks that a table in the mode `latest` has one row per key, and that new keys can be compared with its own.

Releases up to 0.7.0 could store a row twice if its key's encoding changed. So the job reads all keys of a table once
after such a release has written it. It does not remove what it finds, because a deletion may have been missed as well.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import pyarrow as pa
from pandas.util import hash_array

from ...spark.errors import JobError
from ..columns import KEY
from ..doubts import DUPLICATES, MIXED_KEYS, RENAMED_KEY, Doubt
from ..formats.api import DataFile
from ..plan import RegistryAccess
from ..rows import RowReader, with_members
from ..serde.key_kinds import FRAMED, Comparison, KeyKind, are_comparable, changes_among, is_renamed
from ..serde.keys import Keys
from ..serde.registry import connected
from ..state import State
from ..storage.exchange import Exchange, Piece, by_shard, pieces, read_rows
from ..storage.layout import FILE_BYTES, packed, total_size
from ..table import Table
from ..tasks import Staged

_HASHES = pa.schema({"first": pa.uint64(), "second": pa.uint64()})
"""Two hashes stand for an identity, because a large table would have collisions of one."""
_MAX_SHARDS = 1024
_NEW_TABLE = "start a new table with -o startingOffsets=latest, and then take a new snapshot"


@dataclass(frozen=True)
class _Audit:
    reader: RowReader
    registry: RegistryAccess | None
    comparison: Comparison
    version: int
    shards: int

    def read(self, files: Sequence[DataFile]) -> tuple[set[KeyKind], set[str], Exchange]:
        """Return the kinds of some files' keys, the names of those with one column, and their hashes by shard."""
        storage, batches = self.reader.storage, []
        with connected(self.registry) as registry:
            keys = Keys(registry, self.comparison)
            for file in files:
                for _, rows, deleted in with_members(self.reader.record_columns(file, [KEY]), file.deleted(storage)):
                    found = keys.identities(rows[KEY].filter(~deleted).drop_null()).to_numpy(zero_copy_only=False)
                    hashes = [hash_array(found, hash_key=name * 16, categorize=False) for name in "12"]
                    batches.append(pa.record_batch(hashes, _HASHES))
        hashed = pa.Table.from_batches(batches, _HASHES)
        slots = by_shard(hashed, hashed["first"].to_numpy(), self.shards)
        return (
            keys.kinds,
            {each[0] for each in keys.columns if len(each) == 1},
            Exchange.write(storage, self.version, slots, self.shards),
        )

    def count(self, unit: Sequence[Piece | bytes]) -> int:
        """Count the keys of one shard that have several rows."""
        hashed = pa.Table.from_batches(read_rows(self.reader.storage, unit, _HASHES), _HASHES)
        counts = hashed.group_by(_HASHES.names, use_threads=False).aggregate([([], "count_all")])["count_all"]
        return int(np.count_nonzero(counts.to_numpy() > 1))


def _audited(table: Table, comparison: Comparison) -> State:
    """Return the table's state with the kinds of its stored keys, and their duplicates under a comparison."""
    files = table.format.files()
    size = total_size(files)
    shards = min(math.ceil(size / FILE_BYTES), _MAX_SHARDS)
    audit = _Audit(table.reader, table.indexes.registry, comparison, table.next_version(), shards)
    found = table.run(packed(files), audit.read, size)
    exchanges = [exchange for *_, exchange in found]
    counts = table.run([pieces(exchanges, shard) for shard in range(shards)], audit.count, total_size(exchanges))
    return replace(
        table.state,
        key_encodings=sorted({kind for some, _, _ in found for kind in some}),
        key_names=sorted({name for _, some, _ in found for name in some}) or None,
        duplicate_keys=sum(counts) or None,
        compares_fields=comparison is Comparison.FIELDS or None,
    )


def audit_keys(table: Table, *, again: bool) -> None:
    """Find the kinds of stored keys if they are unknown, or `again` if there were duplicates.

    Raises `DoubtError` if rows exist twice, or if deleted ones may remain.
    """
    is_unknown = table.state.key_encodings is None
    if table.format.file_count() and (is_unknown or (again and table.state.duplicate_keys)):
        state = _audited(table, table.comparison)
        table.rearrange(_with_missed_keys(table, state) if is_unknown else state)
    if faults := key_faults(table.state):
        doubt = Doubt(DUPLICATES, "", f"{faults[0]}. To keep this table as it is, pass")
        if (state := table.despite([doubt], table.state)) != table.state:
            table.rearrange(state)


def _with_missed_keys(table: Table, state: State) -> State:
    """Judge the kinds that an earlier release has stored, and compare keys by their fields if they need that."""
    pairs = list(changes_among((), [each for each in state.key_encodings or () if each.encoding != FRAMED]))
    missed = not all(are_comparable(*pair) for pair in pairs)
    if table.comparison is Comparison.EXACT:
        missed |= len(state.key_kinds or ()) > 1
        if _changes_encoding(pairs) and not table.accepted().has(MIXED_KEYS):
            state = _audited(table, Comparison.FIELDS)
            missed = True
    if table.accepted().has(MIXED_KEYS):
        return replace(table.with_accepted(state, MIXED_KEYS), key_kinds=None)
    return replace(state, key_kinds=None, missed_keys=missed or None)


def key_faults(state: State) -> list[str]:
    """Describe what the last audit has found."""
    if state.duplicate_keys:
        return [
            f"{state.duplicate_keys:,} keys have several rows, and deleted rows may remain, because keys of different "
            f"encodings were not matched; a key's next change corrects its row, or {_NEW_TABLE}"
        ]
    if state.missed_keys:
        return [f"an earlier release has not matched its kinds of keys, so rows may exist twice; {_NEW_TABLE}"]
    return []


def _changes_encoding(pairs: Collection[tuple[KeyKind, KeyKind]]) -> bool:
    decoded = [(old, new) for old, new in pairs if FRAMED not in (old.encoding, new.encoding)]
    return any(old.encoding != new.encoding and are_comparable(old, new) for old, new in decoded)


def _new_kinds(staged: Sequence[Staged]) -> set[KeyKind]:
    return {kind for each in staged if each.keys for kind in each.keys.kinds}


def change_comparison(table: Table, staged: Sequence[Staged]) -> bool:
    """Commit the change to `Comparison.FIELDS` if a batch's keys need it, and return whether they did.

    Raises `DoubtError` if stored keys would become equal, or if the batch's keys cannot be compared at all.
    """
    if table.comparison is not Comparison.EXACT or table.accepted().has(MIXED_KEYS):
        return False
    known = table.state.key_encodings or ()
    pairs = list(changes_among(known, _new_kinds(staged)))
    state = table.despite(_key_doubts(table, pairs), table.state)
    if not (_changes_encoding(pairs) or any(is_renamed(*pair) for pair in pairs)):
        return False
    duplicates = _audited(table, Comparison.FIELDS).duplicate_keys if table.format.file_count() else None
    if duplicates:
        text = (
            f"the key's encoding has changed, so the job must compare keys by their fields, but {duplicates:,} stored "
            "keys would then have several rows; use a new table, or to keep those until their next change, pass"
        )
        state = table.despite([Doubt(DUPLICATES, "", text)], state)
    table.rearrange(replace(state, compares_fields=True, duplicate_keys=duplicates))
    return True


def _key_doubts(table: Table, pairs: Sequence[tuple[KeyKind, KeyKind]]) -> list[Doubt]:
    for old, new in pairs:
        if not are_comparable(old, new):
            text = (
                f"the key's encoding has changed between {old} and {new}, which cannot be compared; check the "
                f"producer's key.converter or serializer and --registry, or {_NEW_TABLE}. "
                "If keys of different kinds never mean the same row, pass"
            )
            return [Doubt(MIXED_KEYS, "", text)]
    is_exact = table.comparison is Comparison.EXACT
    for old, new in pairs:
        if is_renamed(old, new) and not (is_exact and table.accepted().has(MIXED_KEYS)):
            apart = f"pass --accept {MIXED_KEYS}" if is_exact else "use a new table"
            text = (
                f"the keys of the schemas {old.name} and {new.name} have the same fields; if they never mean the same "
                f"row, {apart}, and if the schema was renamed, pass"
            )
            return [Doubt(RENAMED_KEY, "", text)]
    return []


def with_keys(table: Table, state: State, staged: Sequence[Staged]) -> State:
    """Remember the kinds and the columns of a batch's keys. Raises `JobError` if they may not find their rows."""
    known, new = state.key_encodings or (), _new_kinds(staged)
    pairs = list(changes_among(known, new))
    state = table.despite(_key_doubts(table, pairs), state)
    if pairs and table.accepted().has(MIXED_KEYS):
        state = table.with_accepted(state, MIXED_KEYS)
    state = _with_key_columns(
        table, state, [item for each in staged if each.keys for item in each.keys.columns.items()]
    )
    return replace(state, key_encodings=sorted(new.union(known)), key_kinds=None)


def _with_key_columns(table: Table, state: State, found: Sequence[tuple[tuple[str, ...], set[str]]]) -> State:
    """Remember the primary key's columns. A single one may get a new name, but not that of another column."""
    column, known = partial(table.naming.column, ()), set(state.key_names or ())
    names = known.union(fields[0] for fields, _ in found if len(fields) == 1)
    seen = {fields if len(fields) > 1 else () for fields, _ in found}
    seen |= set() if state.key_columns is None else {tuple(state.key_columns)}
    changes = [[", ".join(fields or sorted(names)) or "one column" for fields in sorted(seen)]] * (len(seen) > 1)
    for (name, *others), valued in (each for each in found if each[0]):
        rivals = [each for each in names if column(each) != column(name) and not others]
        was_value = name not in known and column(name) in table.state.inferred
        changes += [[each, name] for each in sorted(rivals) if column(each) in valued or (was_value and each in known)]
    if changes:
        first, second, *_ = changes[0]
        raise JobError(
            f"table {table.format.name}: the primary key has changed between ({first}) and ({second}); {_NEW_TABLE}"
        )
    return replace(state, key_columns=min(seen, default=None), key_names=sorted(names) or None)
