"""The keys that the mode `latest` resolves as columns end as they would if their histories were replayed."""

import random
from collections import defaultdict

import pyarrow as pa
import pytest

from bookkeeper.tables.columns import DELETED, OFFSET, PARTITION, TXID
from bookkeeper.tables.ordering import POSITION, Order, Place, Truncations
from bookkeeper.tables.serde.decoding import REKEYED, UNAVAILABLE
from bookkeeper.tables.serde.keys import IDENTITY
from bookkeeper.tables.upsert.histories import Histories, Kind, Version
from bookkeeper.tables.upsert.updates import _VERSION, KIND, _last_of_simple_keys


def random_versions(rng, links):
    """Return each version with its key. A key may have a stored row and a note, and has some new records."""
    found = []

    def add(key, kind, offset, position, **fields):
        place = Place(rng.choice([0] * 20 + [1]), offset, offset, offset, position, position, False)
        found.append((key, Version(len(found), kind, place, **fields)))

    for key in range(150):
        if rng.random() < 0.5:
            add(key, Kind.STORED, 0, None)
        if rng.random() < 0.5:
            add(key, Kind.NOTE, 0, rng.randrange(30), deleted=rng.random() < 0.2)
        for offset in range(1, rng.randint(2, 5)):
            position = rng.choice([10 * offset] * 4 + [rng.randrange(30), None])
            is_moved = links and rng.random() < 0.05
            deleted = not is_moved and rng.random() < 0.2
            add(
                key, Kind.NEW, offset, position, deleted=deleted, rekeyed=is_moved, unavailable=["a"] * is_moved or None
            )
    return found


@pytest.mark.parametrize("seed", range(6))
def test_a_key_that_is_not_replayed_ends_with_its_last_record_and_affects_no_other(seed):
    links = bool(seed % 2)
    versions = random_versions(random.Random(seed), links)
    rows = [
        {
            IDENTITY: b"%d" % key, KIND: each.kind, PARTITION: each.place.partition, TXID: each.place.txid,
            OFFSET: each.place.offset, POSITION: each.place.position, DELETED: each.deleted, REKEYED: each.rekeyed,
            UNAVAILABLE: each.unavailable,
        }
        for key, each in versions
    ]  # fmt: skip
    kept, _ = _last_of_simple_keys(pa.Table.from_pylist(rows, _VERSION), every=False)
    histories = defaultdict(list)
    for key, each in versions:
        histories[key].append(each)
    simple = [(histories[key], each) for key, each in versions if kept[each.number]]
    assert sum(len(history) > 1 and last.place.position is not None for history, last in simple) > 20
    for history, expected in simple:
        place, none = expected.place, Truncations(Order(), {})
        replay = Histories(Order(), none, none)
        last, origins = replay.replay(history)
        assert (last, last.place, origins.carried, origins.deletion) == (expected, place, {}, None)
        assert not replay.overtaken
        assert not (links and replay.old_rows)
