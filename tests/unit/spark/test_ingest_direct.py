"""What the direct write hands to the sink. Spark and the sink's writer are stubs."""

import json
from types import SimpleNamespace

import pytest

pytest.importorskip("pyspark")

import pyarrow as pa

from bookkeeper.ingest import direct
from bookkeeper.ingest.files.listing import Listing
from bookkeeper.ingest.reader_options import ReaderOptions
from bookkeeper.ingest.records import MISSING_TIME, TIME_RANGE, TOO_LARGE, RecordShape
from bookkeeper.spark.errors import JobError
from bookkeeper.spark.writing.record_fields import rows_of
from bookkeeper.spark.zones import INSTANT
from tests.support.scanner import Scanner

EVENTS = pa.schema({"_c0": pa.int64(), "_c1": INSTANT})


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Returns the counts, and the fields of the records by stream."""

    def run(format, content, schema, **roles):
        def writer(options, layout):
            def add(batches):
                streams.update(each for batch in batches for each in rows_of(batch, layout, options.stream))

            return SimpleNamespace(write=add, commit=id, abort=id)

        monkeypatch.setattr(direct, "RecordWriter", writer)
        (tmp_path / "f").write_bytes(content)
        scanner, shape, streams = Scanner(ReaderOptions(format, {})), RecordShape(**roles), {}
        assert direct.supports(format, schema, shape)
        tasks = [Listing(str(tmp_path), scanner.options, "/state").files]
        monkeypatch.setattr(direct, "map_tasks", lambda _, units, work: list(map(work, units)))
        options = {"uri": "distributedlog://localhost/x", "stream": "s"}
        return direct.write(None, tasks, scanner, schema, shape, options)[:2], streams

    return run


def test_an_event_time_that_a_record_cannot_hold_makes_a_bad_row(write):
    content = b"1,1970-01-01 00:00\n2,1965-05-01 12:00\n3,\n4,9999-12-31 23:59-05:00\n"
    roles = {"typed": True, "key": "_c0", "event_time": "_c1"}
    with pytest.raises(JobError, match="line 2: the event time is outside"):
        write("csv", content, EVENTS, **roles)
    counts, streams = write("csv", content, EVENTS, dead_letters="bad", **roles)
    assert (counts, list(streams["s"].keys), list(streams["s"].times)) == ((4, 3), [b"1"], [0])
    letters = list(map(json.loads, streams["bad"].values))
    assert [each["cause"] for each in letters] == [TIME_RANGE, MISSING_TIME, TIME_RANGE]
    assert (letters[1]["line"], letters[1]["text"], streams["bad"].wants_keys) == (3, "3,", False)


def test_good_rows_make_no_dead_letter_stream(write):
    counts, streams = write("csv", b"1,2024-01-31\n", EVENTS, typed=True, dead_letters="bad")
    assert (counts, list(streams), list(streams["s"].values[0])) == ((1, 0), ["s"], EVENTS.names)


def test_dead_letters_of_untyped_rows(write):
    counts, streams = write("json", b'{}\n\xff\n"%b"\n' % (b"x" * 1_100_000), pa.schema([]), dead_letters="bad")
    binary, large = map(json.loads, streams["bad"].values)
    assert (counts, list(streams["s"].values), binary["base64"]) == ((3, 2), [b"{}"], "/w==")
    assert (large["cause"], len(large["text"]), large["truncated"]) == (f"{TOO_LARGE}: 1100002", 100_000, True)
