"""Sizes, rates and durations."""

import json
from functools import partial
from pathlib import Path

import pytest

from bookkeeper.spark.values import seconds as spark_seconds
from bookkeeper.spark.values import size as spark_size
from bookkeeper.units import parse_duration, parse_rate, parse_size


@pytest.mark.parametrize(
    ("text", "size"),
    [("0", 0), (" 7 B ", 7), ("64m", 64 << 20), ("2Ki", 2048), ("1.5GiB", 3 << 29), (str(2**63 - 1), 2**63 - 1)],
)
def test_sizes_with_one_meaning(text, size):
    assert parse_size(text) == parse_size(text, binary=True) == parse_rate(text) == parse_rate(f"{text}/s") == size


def test_a_megabyte_is_decimal_except_in_spark():
    assert parse_size("100MB") == parse_rate("100mb/S") == 10**8
    assert parse_size("100MB", binary=True) == parse_rate("100MB/s", binary=True) == 100 << 20


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("0", 0), ("30", 30), ("500MS", 0.5), ("2m", 120), ("10 minutes", 600), ("1.5h", 5400), ("1w", 604800)],
)
def test_durations(text, seconds):
    assert parse_duration(text) == seconds


def test_the_caller_chooses_the_unit_of_a_bare_number():
    assert parse_duration("2000", default_unit="ms") == parse_duration("2s", default_unit=None) == 2
    with pytest.raises(ValueError, match="is not a time"):
        parse_duration("2026", default_unit=None)


@pytest.mark.parametrize("parse", [parse_size, parse_rate, parse_duration])
@pytest.mark.parametrize("text", ["", "m", "-1", "1e3", "inf", "nan", "1,5m", "1 parsec", "1m1", "9" * 400 + ".0"])
def test_malformed_values_are_refused_with_examples(parse, text):
    with pytest.raises(ValueError, match="such as"):
        parse(text)


def test_values_that_could_be_misread_are_refused():
    with pytest.raises(ValueError, match="minutes or months"):
        parse_duration("6M")
    with pytest.raises(ValueError, match="less than one byte"):
        parse_rate("0.5")


RELEASED = json.loads((Path(__file__).parents[1] / "data/released_units.json").read_text())
"""The spellings that each parser of release 0.2.0 accepted, with its results."""

PARSERS = {
    "Spark size": lambda text: spark_size({"x": text}, "x"),
    "Spark duration": lambda text: spark_seconds({"x": text}, "x"),
    "maxFileAge": lambda text: spark_seconds({"x": text}, "x", zero=True, integer_unit="ms"),
    "scrub --since": partial(parse_duration, default_unit=None),
    "ago": partial(parse_duration, default_unit=None),
    "rebalance --rate": parse_rate,
    "policy --max-bytes": parse_size,
    "policy --max-age": parse_duration,
}


@pytest.mark.parametrize("option", PARSERS)
def test_released_values_keep_their_meaning(option):
    assert RELEASED[option]
    assert {text: PARSERS[option](text) for text in RELEASED[option]} == RELEASED[option]
