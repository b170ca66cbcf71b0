"""Runs all of docs/tutorial.md in one shell, from a Kafka producer to a Delta table."""

import re

import pytest

from tests.support.pages import check_tutorial


def printed_tables(printed):
    """Return the rows of each table that `report.py` has printed, as dictionaries of text."""
    tables = []
    for text in re.findall(r"(?m)(?:^[+|].*\n)+", printed):
        lines = [[cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines() if line[0] == "|"]
        if lines and "status" in lines[0]:
            tables.append([dict(zip(lines[0], row, strict=True)) for row in lines[2:]])  # the second line has types
    return tables


@pytest.mark.long
def test_a_topic_becomes_a_table_that_follows_it(tmp_path):
    printed = check_tutorial(tmp_path, with_spark=True)
    assert "3 records stored, 0 behind" in printed
    assert "1 record stored, 0 behind" in printed
    first, second = printed_tables(printed)
    assert [(row["id"], row["status"], row["_offset"]) for row in first] == [
        ("order-1", "paid", "2"),
        ("order-2", "placed", "1"),
    ]
    assert [(row["status"], row["_offset"]) for row in second] == [("shipped", "3"), ("placed", "1")]
    assert second[0]["carrier"] == "post"
