"""Rules of Delta's protocol and Iceberg's specification that the usual readers do not enforce."""

import json
from datetime import datetime

import fastavro
import pytest

from bookkeeper.spark.errors import OptionError

from .test_owners import owned, step, version


def set_protocol(delta, **fields):
    (delta.table / "_delta_log" / f"{version(delta) + 1:020}.json").write_text(json.dumps({"protocol": fields}))


def test_a_changed_type_enables_the_feature_that_it_needs(delta):
    step(delta, ("a", {"times": []}))
    step(delta, ("b", {"times": ["2026-03-01T10:00:00"]}), schema="times array<timestamp_ntz>")
    assert "timestampNtz" in owned(delta).protocol().reader_features
    assert delta.rows("times") == [([],), ([datetime(2026, 3, 1, 10)],)]


def test_deletion_vectors_need_their_feature_as_well_as_their_property(delta):
    step(delta, *((str(n), {"n": n}) for n in range(9)), updates="merge-on-read")
    set_protocol(delta, minReaderVersion=1, minWriterVersion=2)
    step(delta, ("0", None))
    assert (len(delta.rows()), list(delta.table.glob("data/*.bin"))) == (8, [])


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"minWriterVersion": 7, "writerFeatures": ["domainMetadata", "rowTracking"]}, "E rowTracking.*E domainMeta"),
        ({"minWriterVersion": 7, "writerFeatures": ["clustering", "domainMetadata"]}, "domainMetadata.*new table"),
        ({"minWriterVersion": 6}, "version 6; set the property"),
        ({"minWriterVersion": 8}, "version 8"),
    ],
)
def test_an_unknown_delta_protocol_is_refused(delta, fields, message):
    delta.run()
    set_protocol(delta, minReaderVersion=1, **fields)
    with pytest.raises(OptionError, match=message):
        delta.run()


def test_manifests_have_the_required_metadata(iceberg):
    step(iceberg, *((str(n % 9), {"n": n}) for n in range(10)), updates="merge-on-read", maxRecordsPerTrigger=9)
    contents = set()
    for path in iceberg.table.glob("metadata/*-m?.avro"):
        with path.open("rb") as file:
            found = fastavro.reader(file).metadata
        assert {"schema", "schema-id", "partition-spec", "partition-spec-id", "format-version"} <= found.keys()
        contents.add(found["content"])
    assert contents == {"data", "deletes"}


def test_the_time_of_an_expired_snapshot_does_not_lead_to_an_older_tag(iceberg):
    step(iceberg, ("a", {"n": 1}))
    owned(iceberg).manage_snapshots().create_tag(version(iceberg), "first").commit()
    step(iceberg, ("a", {"n": 2}))
    time = owned(iceberg).current_snapshot().timestamp_ms
    step(iceberg, ("a", {"n": 3}), history=0)
    assert (owned(iceberg).snapshot_as_of_timestamp(time), len(owned(iceberg).snapshots())) == (None, 2)


def test_an_unknown_partition_transform_is_refused(iceberg):
    step(iceberg, ("a", {"n": 1}), partition_by="n")
    for path in iceberg.table.glob("metadata/*.json"):
        path.write_text(path.read_text().replace('"identity"', '"hilbert"'))
    with pytest.raises(OptionError, match="unknown transform"):
        step(iceberg, ("a", {"n": 2}))
