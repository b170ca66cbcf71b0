"""Every option in the table is parsed, validated and accepted only where the table says."""

from functools import partial

import pytest

from bookkeeper.ingest.reader_options import LISTING, PARSING
from bookkeeper.spark.errors import OptionError
from bookkeeper.spark.metadata_tables.schemas import TABLES, TableOptions
from bookkeeper.spark.option_table import (
    DURATION,
    INGEST_OPTIONS,
    LIST,
    RATE,
    SECTIONS,
    SIZE,
    TEXT,
    Operation,
    OptionValues,
)
from bookkeeper.spark.options import ReadOptions
from bookkeeper.spark.streaming.stream_options import StreamOptions
from bookkeeper.spark.writing.sink_options import SinkOptions

PARSERS = {
    Operation.LEDGER_BATCH: (ReadOptions.parse, {"ledgers": "5"}),
    Operation.STREAM_BATCH: (partial(StreamOptions.parse, streaming=False), {"stream": "a", "rowMode": "kafka"}),
    Operation.STREAM_QUERY: (partial(StreamOptions.parse, streaming=True), {"topic": "a", "minEntriesPerTrigger": "1"}),
    Operation.LEDGER_TABLE: (TableOptions.parse, {"table": "ledgers"}),
    Operation.OTHER_TABLE: (TableOptions.parse, {"table": "sinks"}),
    Operation.EXACTLY_ONCE: (partial(SinkOptions.parse, streaming=False), {}),
    Operation.AT_LEAST_ONCE: (partial(SinkOptions.parse, streaming=False), {"delivery": "at-least-once"}),
}
OPTIONS = [(name, kind, each.operations) for each in SECTIONS for name, (kind, _, _) in each.options.items()]


@pytest.mark.parametrize("operation", PARSERS)
def test_malformed_and_misplaced_options_are_refused_by_name(operation):
    parse, required = PARSERS[operation]
    parse({"uri": "u", **required})
    accepted = {name: kind for name, kind, operations in OPTIONS if operation & operations}
    for name, _, _ in OPTIONS:
        if accepted.get(name) not in (TEXT, LIST):
            with pytest.raises(OptionError, match=name):
                parse({"uri": "u", **required, name: "("})


@pytest.mark.parametrize(
    ("wanted", "text", "value"), [(DURATION, "1h", 3600), (SIZE, "1.5MB", 3 << 19), (RATE, "2 MiB/s", 2 << 20)]
)
def test_all_options_of_a_type_take_the_same_units(wanted, text, value):
    found = {
        OptionValues({name.upper(): text}, write=bool(operations & Operation.WRITES))[name]
        for name, kind, operations in OPTIONS
        if kind is wanted
    }
    assert found == {value}


def test_every_reader_option_of_ingest_is_described_once():
    described = [name for group in INGEST_OPTIONS.values() for names in group for name in names.split(", ")]
    assert sorted(described) == sorted(set(LISTING).union(*PARSING.values()))


@pytest.mark.parametrize("table", TABLES)
def test_every_metadata_table_can_be_selected(table):
    assert TableOptions.parse({"uri": "u", "table": table}).table == table


def test_a_misspelt_stream_option_gets_a_suggestion():
    with pytest.raises(OptionError, match="did you mean startingOffsets"):
        StreamOptions.parse({"uri": "u", "stream": "a", "startingOffset": "latest"}, streaming=True)


def test_a_password_in_the_wrong_option_is_not_echoed():
    with pytest.raises(OptionError, match="use password") as caught:
        ReadOptions.parse({"uri": "u", "ledgers": "5", "passwords": "s3cret"})
    assert "s3cret" not in str(caught.value)
