"""A batch finds its keys through indexes, and never depends on them."""

import random
import uuid

import numpy as np
import pyarrow as pa
import pytest

from bookkeeper.tables import index_format, indexes, source
from bookkeeper.tables.index_format import IndexBuilder, IndexReader, KeyRanges, hashes_of, ranges_of
from bookkeeper.tables.serde.keys import Keys, raw_identities
from bookkeeper.tables.storage import layout
from bookkeeper.tables.upsert.updates import Updating
from tests.support.scale import scaled
from tests.support.schema_registry import SchemaRegistry
from tests.support.tables import UPDATES, rows

from .test_change_events import wrapped
from .test_owners import owned, roll_back, version


def calls(monkeypatch, owner, name):
    found, method = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: found.append(arguments[1:]) or method(*arguments))
    return found


def keyed(keys):
    return pa.record_batch({"_key": (keys := pa.array(keys, pa.binary())), "identity": raw_identities(keys)})


def test_an_index_finds_every_row_of_the_wanted_keys(monkeypatch):
    dice = random.Random(1)
    for _ in range(200):
        for name in "BLOCK_HASHES", "BLOCK_ROWS", "BOUND_BYTES", "MAX_RANGES":
            monkeypatch.setattr(index_format, name, dice.randrange(1, 6))
        choices = [bytes(dice.choices(b"\0a\xff", k=dice.randrange(6))) for _ in range(dice.randrange(1, 30))]
        stored, wanted = dice.choices([None, *choices], k=dice.randrange(40)), dice.choices(choices, k=3)
        builder = IndexBuilder(registry=False)
        builder.add(keyed(stored)[:7]), builder.add(keyed(stored)[7:])
        index = IndexReader(pa.BufferReader(builder.encode("a")), "a", keyed([]).schema, dice.choice([0, 100]))
        blocks = index.search(np.sort(hashes_of(keyed(wanted))[0]))
        found = [pair for numbers, some in blocks for pair in zip(numbers, some["_key"].to_pylist(), strict=True)]
        assert found == [(number, key) for number, key in enumerate(stored) if key in wanted]
        assert not found or KeyRanges(ranges_of([keyed(wanted)], registry=False)).overlaps(index.key_range)


def test_rising_keys_search_no_older_file(delta, monkeypatch):
    searches, opened = calls(monkeypatch, IndexReader, "search"), calls(monkeypatch, indexes.Indexes, "read")
    delta.send(*((f"order-{n}", {"n": n}) for n in range(1500)))
    assert delta.run(mode="latest", maxRecordsPerTrigger=300).files == 5
    assert (len(searches), len(opened)) == (0, 4)


@pytest.mark.parametrize("updates", UPDATES)
def test_a_widened_random_key_is_found_without_decoding_the_others(delta, monkeypatch, updates):
    def key(n, kind):
        return wrapped(id=({"type": "string"}, str(uuid.uuid5(uuid.NAMESPACE_OID, str(n)))), shard=({"type": kind}, 1))

    delta.send(*((key(n, "int32"), {"n": 0}) for n in range(3000)))
    delta.run(mode="latest", updates=updates)
    decoded, blocks = calls(monkeypatch, Keys, "_identity"), calls(monkeypatch, IndexReader, "_decoded")
    delta.send((key(7, "int64"), {"n": 1}), (key(2500, "int64"), {"n": 1}))
    delta.run(mode="latest", maxRecordsPerTrigger=1)
    assert (rows(delta.table, "count(*), sum(n)", ""), len(decoded)) == ([(3000, 2)], 2)
    assert updates == "copy-on-write" or len(blocks) == 2


@pytest.mark.parametrize("shards", [1, 16])
def test_a_key_is_found_although_the_registry_gains_or_loses_its_schema(delta, shard, shards):
    shard(shards)
    with SchemaRegistry() as registry:
        for n, schemas in enumerate([[], [{"schema": '"long"'}], [{"schema": '"long"'}], []]):
            registry.schemas[:] = schemas
            delta.send(*((b"\0\0\0\0\1%c" % (2 * key), {"n": n}) for key in range(20)))
            delta.run(mode="latest", registry=registry.url)
            assert delta.rows("n") == [(n,)] * 20


def damage(dice, files):
    for file in files:
        data = file.read_bytes()
        at = dice.randrange(len(data) + 1)
        file.write_bytes(dice.choice([data, data[:at], data[:at] + b"?" + data[at + 1 :], files[0].read_bytes()]))
    dice.choice(files).unlink()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, scaled(5, 40)))
def test_damage_collisions_and_the_owners_rewrites_change_no_result(pipeline, monkeypatch, shard, seed):
    shard(1 + seed % 3)
    dice, last, hash_array = random.Random(seed), {}, index_format.hash_array
    indexes._sample_hash()  # it is cached for other tests
    monkeypatch.setattr(index_format, "hash_array", lambda *a, **k: hash_array(*a, **k) << np.uint64(60))
    versions = []
    for n in range(6):
        records = {str(key): {"n": n} if dice.random() < 0.8 else None for key in dice.sample(range(40), 12)}
        pipeline.send(*records.items())
        pipeline.run(mode="latest", updates=UPDATES[seed % 2])
        last |= records
        assert sorted(pipeline.rows("decode(_key), n")) == sorted((key, row["n"]) for key, row in last.items() if row)
        versions.append(version(pipeline))
        if n == 1 and pipeline.format == "delta":
            owned(pipeline).optimize.compact()
        elif n == 1:
            owned(pipeline).overwrite(owned(pipeline).scan().to_arrow().sort_by("_key"))
        elif n == 3:
            roll_back(pipeline, versions[0])
        damage(dice, sorted(pipeline.table.glob("_bookkeeper/keys/*"), key=lambda file: file.stat().st_size))


@pytest.mark.parametrize(
    ("cores", "options", "batches"), [(1, {}, 12), (16, {}, 1), (16, {"maxBytesPerTrigger": 4000}, 12)]
)
def test_a_backlogs_batch_grows_with_the_cores_unless_it_has_a_limit(
    delta, shard, monkeypatch, cores, options, batches
):
    shard(cores)
    monkeypatch.setattr(source, "BATCH_BYTES", 4000)
    monkeypatch.setattr(layout, "FILE_BYTES", 4000)
    for n in range(24):
        delta.send((str(n % 20), {"n": n, "text": "x" * 1100}))
    resolved = calls(monkeypatch, Updating, "resolve")
    assert delta.run(mode="latest", **options).batches == batches
    assert (len(resolved), sorted(delta.rows("n"))) == (batches * cores, [(n,) for n in range(4, 24)])
