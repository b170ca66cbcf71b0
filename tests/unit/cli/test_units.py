"""Sizes, rates and durations on the command line."""

import pytest
from typer.testing import CliRunner

from bookkeeper.cli.app import app
from bookkeeper.cli.rebalance import GoalOptions
from bookkeeper.cli.reference import all_commands
from bookkeeper.cli.stream.policy import Changes


@pytest.fixture(scope="module")
def commands():
    return all_commands()


@pytest.mark.parametrize(
    ("path", "words", "name", "expected"),
    [
        ("bench write", "--size 1KiB", "size", 1024),
        ("bench write", "--seconds 1e3", "seconds", 1000.0),
        ("bookies list", "--timeout inf", "timeout", float("inf")),
        ("console", "--interval 1m", "interval", 60.0),
        ("doctor", "--slow 250ms", "slow", 0.25),
        ("shell activeledgers", "-l 1 -t 500", "timeout", 500),
        ("shell activeledgers", "-l 1 -t 0.7s", "timeout", 700),
        ("shell lostbookierecoverydelay", "-set 5min", "seconds", 300),
        ("shell recover", "b:1 -rate 1m", "rate", 1 << 20),
        ("spark rereplicate", "b:1 --rate 50MB/s", "rate", 50_000_000),
        ("spark rereplicate", "b:1 --rate -1", "rate", -1),
        ("spark offload", "dir -N /a --older-than 1d", "older_than", 86400.0),
        ("stream policy", "--linger 5ms", "linger", 0.005),
    ],
)
def test_options_take_units_and_plain_numbers(commands, path, words, name, expected):
    value = commands[path].make_context(path, words.split()).params[name]
    assert (value, type(value)) == (expected, type(expected))


def test_limits_keep_their_released_meaning():
    assert [GoalOptions(rate=text).goal().rate for text in ("100mb", "1.5 KiB/s", "0")] == [10**8, 1536, 0]
    changes = Changes(max_age="30m", max_bytes="1GB", roll_age="none", roll_bytes="1MiB", roll_records="5")
    assert list(changes.values().values()) == [1800, 10**9, None, 1 << 20, 5]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("bench write --size 1h", "is not a size"),
        ("bench write --seconds 1ms", "at least 0.1"),
        ("console --interval 2m", "at most 60"),
        ("stream append a --wait nan", "at least 0"),
        ("shell lostbookierecoverydelay -set 500ms", "multiple of 1s"),
        ("stream policy a --max-age 6M", "minutes or months"),
    ],
)
def test_invalid_quantities_are_usage_errors(words, message):
    result = CliRunner().invoke(app, [*words.split(), "-u", "memory://none"], env={"COLUMNS": "200"})
    assert result.exit_code == 2
    assert message in result.stderr
