"""Arrow's parsing and conversion of whole columns agree with the rules for single values."""

import random
from datetime import UTC, date, datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest

pytest.importorskip("pyspark")

import pyarrow as pa

from bookkeeper.ingest.files.listing import Listing
from bookkeeper.ingest.parsing import csv_blocks, scanning, survey
from bookkeeper.ingest.parsing.casting import convert
from bookkeeper.ingest.parsing.conversion import converter
from bookkeeper.ingest.parsing.inference import ValueSummary
from bookkeeper.ingest.parsing.matching import FileColumns, Matcher, positional_names
from bookkeeper.ingest.reader_options import ReaderOptions
from bookkeeper.spark.errors import JobError
from bookkeeper.streams.rows.types import DataType
from bookkeeper.streams.rows.vectors import exact_cast
from tests.support.scale import scaled
from tests.support.scanner import Scanner

NEW_YORK, INSTANT, LOCAL = ZoneInfo("America/New_York"), pa.timestamp("us", "UTC"), pa.timestamp("us")
TEXTS = [
    None, "", " 1", "0", "-0", "-0.0", "+1", "007", "0x10", "1_0", "127", "128", "-129", "1.", ".5", "1.0", "12.50",
    "1.005", "99.99", "100.0", "1e3", "1E-400", "1e400", "3.5e38", "0.1", "0.10000000000000001", "0.30000000000000004",
    "0.3000000000000000444", "9007199254740993", "9223372036854775807", "9223372036854775808", "123456789012345678",
    "NaN", "inf", "1\n", "true", "TRUE", "tRue", "1", "2024-02-29", "2023-02-29", "0000-01-01", "2024-1-5", "20240105",
    "2024-03-10 02:30", "2024-11-03T01:30:00", "2024-06-01 24:00:00", "2024-06-01 23:59:60", "2090-07-01 12:00:00.5",
    "9999-12-31 23:59:59", "1000-01-01 00:00", "2024-06-01T12:00:00Z", "2024-06-01T12:00+05:30",
    "2024-06-01 12:00-19:59", "2024-06-01T12:00:00.1234567", "QUJD", "\u0661",
]  # fmt: skip
KINDS = [
    pa.int8(), pa.int64(), pa.float32(), pa.float64(), pa.decimal128(4, 2), pa.decimal128(2, 2), pa.decimal128(38, 0),
    pa.bool_(), pa.date32(), INSTANT, LOCAL, pa.binary(),
]  # fmt: skip


@pytest.mark.parametrize("declared", [False, True])
@pytest.mark.parametrize("kind", KINDS, ids=str)
def test_columns_convert_like_single_values(kind, declared):
    def single(text):
        try:
            return None if text is None else converter(kind, NEW_YORK, declared=declared)(text), None
        except ValueError as error:
            return None, str(error)

    for texts in [TEXTS, *([text] for text in TEXTS), *(TEXTS[at::7] for at in range(7))]:
        values, problems = zip(*map(single, texts), strict=True)
        found, refused = convert(pa.array(["sliced off", *texts])[1:], kind, NEW_YORK, declared=declared)
        assert found.type == kind
        assert found.to_string(window=999) == pa.array(values, kind).to_string(window=999), texts
        assert refused == {at: problem for at, problem in enumerate(problems) if problem}


def test_columns_infer_like_single_values():
    rng = random.Random(0)
    for _ in range(scaled(600, 20_000)):
        start = rng.randrange(len(TEXTS))
        texts = rng.choices(TEXTS[start : start + rng.choice([2, 6, 20])], k=rng.randint(1, 4))
        single, whole = ValueSummary(), ValueSummary()
        for text in texts:
            single.add_text(text, ("f", 1))
        whole.add_texts(pa.array(texts, pa.string()), ("f", 1))
        assert whole.type("c") == single.type("c"), texts


def test_a_code_keeps_its_prefix_unless_a_number_is_declared():
    for kind in pa.int64(), pa.float64(), pa.decimal128(9, 2):
        assert "would lose its prefix" in convert(pa.array(["01067"]), kind, UTC)[1][0]
        assert convert(pa.array(["01067"]), kind, UTC, declared=True)[0].to_pylist() == [1067]


@pytest.mark.parametrize(
    ("values", "kind", "first"),
    [
        (pa.array([1, 300]), pa.int8(), 1),
        (pa.array([2.0**60, 0.5]), pa.int64(), 2**60),
        (pa.array([0.5, 0.123456789]), pa.float32(), 0.5),
        (pa.array([3, 2**53 + 1]), pa.float64(), 3.0),
        (pa.array([Decimal("1.250"), Decimal("1.255")]), pa.decimal128(5, 2), Decimal("1.25")),
        (pa.array([1, 2]), pa.bool_(), True),
        (pa.array(["10115", "01067"]), pa.int64(), 10115),
        (
            pa.array([datetime(2024, 6, 1, 12), datetime(2024, 3, 10, 2, 30)]),
            INSTANT,
            datetime(2024, 6, 1, 16, tzinfo=UTC),
        ),
        (pa.array([datetime(2024, 6, 1), datetime(2024, 6, 1, 1)]), pa.date32(), date(2024, 6, 1)),
        (
            pa.array([[{"a": 1}, None], [{"a": 2}, {"a": 300}]]),
            pa.list_(pa.struct({"a": pa.int8(), "b": pa.bool_()})),
            [{"a": 1, "b": None}, None],
        ),
        (
            pa.array([[("k", 1)], [("k", 300)]], pa.map_(pa.string(), pa.int64())),
            pa.map_(pa.string(), pa.int8()),
            [("k", 1)],
        ),
    ],
)
def test_typed_values_follow_the_same_rules(values, kind, first):
    found, problems = convert(pa.concat_arrays([pa.nulls(2, values.type), values])[1:], kind, NEW_YORK)
    assert (found.type, found[:2].to_pylist(), list(problems)) == (kind, [None, first], [2])


@pytest.mark.parametrize(
    ("values", "kind"),
    [
        (pa.array([1717243200]), INSTANT),
        (pa.array([19875], pa.int32()), pa.date32()),
        (pa.array([0], INSTANT), LOCAL),
        (pa.array([0], INSTANT), pa.int64()),
        (pa.array([{"a": 1, "b": 2}]), pa.struct({"a": pa.int8()})),
    ],
)
def test_a_conversion_that_needs_a_guess_is_refused(values, kind):
    with pytest.raises(ValueError, match=r"unit|time zone|no field"):
        convert(values, kind, UTC)


def test_blocks_and_parts_give_the_rows_of_the_csv_module(tmp_path, monkeypatch):
    def rows(chunk, split):
        monkeypatch.setattr(scanning, "CHUNK_BYTES", chunk)
        monkeypatch.setattr(survey, "CUT_BYTES", chunk)
        monkeypatch.setattr(survey, "TAIL_BYTES", 0)
        monkeypatch.setattr(csv_blocks, "split", split)
        try:
            return [row for batch in Scanner(options).batches(file, schema, id) for row in batch.to_pylist()]
        except JobError as error:
            return str(error)

    def counted(*arguments):
        results.append(original(*arguments))
        return results[-1]

    rng, original, results = random.Random(0), csv_blocks.split, []
    usual = ["", "x", "é", " ", '""', '"q"', '"a,b"', '"1\n2"', '"1\r\n\r\n2"', '"say ""x"""', "a", "b", "NA", "\\"]
    odd = [
        '5" wide',
        '"x"y',
        '"open',
        ",",
        "\n",
        "\r",
        "\udcff",
        "\ufeff",
        "\0",
        "#",
        ' "x"',
        '"\\""',
        "\u2003",
        "\x1c",
    ]
    schema = pa.schema({"a": pa.string(), "b": pa.string()})
    for _ in range(scaled(60, 10_000)):
        fields, end = usual * 6 + odd * rng.randrange(2), rng.choice(["\n", "\r\n"])
        text = end.join(["a,b", "1,2", *(",".join(rng.choices(fields, k=2)) for _ in range(12))]) + rng.choice(
            ["", end]
        )
        (tmp_path / "f").write_bytes(text.encode(errors="surrogateescape"))
        given = rng.choice([{}, {"comment": "#"}, {"escape": "\\"}, {"nullValue": "NA"}, {"quote": ""}])
        options = ReaderOptions("csv", {"header": True, "sep": ",", "skipRows": 0, **given})
        (file,) = Listing(str(tmp_path), options, "/state").files
        assert rows(rng.choice([9, 30, 1000]), counted) == rows(1000, lambda *_: None), (text, given)
    assert sum(map(bool, results)) > len(results) / 2


@pytest.mark.parametrize(
    ("files", "declared", "reason"),
    [
        (["id,amount,note", "ID", "id,new"], "", None),
        (["id,Amount (EUR)"], "", r"f0: it adds the column 'Amount (EUR)' and lacks the column 'amount' of the stream"),
        (
            ["id,amount,note", "id,amount,remark"],
            "",
            "f1: it adds the column 'remark' and lacks the column 'note' of f0",
        ),
        (["id,total"], "total", None),
        (["Read me"], "id", "f0: it has none of the columns of the stream"),
    ],
)
def test_renames_and_unrelated_files_are_named(files, declared, reason):
    matcher = Matcher({"id", "amount"}, ["id", "amount"], declared.split())
    found = list(
        matcher.compare({f"f{at}": FileColumns(dict.fromkeys(each.split(","))) for at, each in enumerate(files)})
    )
    assert [each[: len(reason)] for each in found] == ([reason] if reason else [])


def test_optional_json_keys_are_no_rename():
    def file(always, optional=""):
        return FileColumns(dict.fromkeys((always + " " + optional).split()), set(always.split()))

    files = {"a": file("id n", "x"), "b": file("id n y"), "c": file("id n", "z"), "d": file("id m")}
    assert [each[:27] for each in Matcher(set(), None).compare(files)] == ["d: it adds the column 'm' a"]


@pytest.mark.parametrize(
    ("declared", "earlier", "names"),
    [
        ("_c2", "", ""),
        ("a _c1 c", "", "a _c1 c"),
        ("", "a b c", "a b c"),
        ("c", "a b c", "a b c"),
        ("b a", "a b", "b a"),
        ("a c d", "a b c d", "a c d"),
        ("a b c", "a b", "a b c"),
    ],
)
def test_fields_without_a_header_keep_their_names(declared, earlier, names):
    assert positional_names(declared.split(), earlier.split(), 3) == names.split()


def test_no_cast_between_exact_numbers_alters_a_value():
    rng = random.Random(0)
    decimals = [pa.decimal128(*each) for each in [(38, 0), (38, 18), (38, 37), (20, 0), (19, 4), (5, 2)]]
    for _ in range(scaled(3000, 100_000)):
        source, kind = rng.sample([*decimals, pa.int8(), pa.int64()], 2)
        if source in decimals:
            value = Decimal(f"{rng.randint(-9, 9)}e{rng.randrange(source.precision) - source.scale}")
        else:
            value = rng.choice([-1, 1]) * rng.getrandbits(rng.randrange(source.bit_width))
        found, problems = convert(pa.array([value], source), kind, UTC)
        assert found.to_pylist() == [None if problems else value], (source, kind)


def test_a_decimal_does_not_wrap_when_its_scale_grows():
    values = pa.array([4 * 10**20, 4], pa.decimal128(38, 0))
    found, problems = convert(values, pa.decimal128(38, 18), UTC)
    assert (found.to_pylist(), list(problems)) == ([None, 4], [0])
    with pytest.raises(ValueError, match=r"loss|fit"):
        exact_cast(values, DataType("decimal", (), 38, 18))
