"""Numbers, dates, units and totals as spreadsheets save them give the clean rows, or name the option that does."""

import re
from datetime import date
from decimal import Decimal

import pytest

pytest.importorskip("pyspark")

import pyarrow as pa

from bookkeeper.ingest import frames
from bookkeeper.ingest.files.listing import Listing
from bookkeeper.ingest.parsing import scanning, survey
from bookkeeper.ingest.reader_options import ReaderOptions
from bookkeeper.spark.errors import JobError, OptionError
from tests.support.scanner import Scanner

from .test_ingest_files import read as read
from .test_ingest_runs import folder as folder

INFER = {"header": True, "inferSchema": True}
PRICES = [12.5, 1300.25, -3.0, 2500000.0]
CLEAN = "id,item,price,day\n1,tea,12.5,2024-01-31\n2,cake,3,2024-02-01\n"
ROWS = [
    {"id": 1, "item": "tea", "price": 12.5, "day": date(2024, 1, 31)},
    {"id": 2, "item": "cake", "price": 3.0, "day": date(2024, 2, 1)},
]


def column(values, delimiter=";"):
    return f"id{delimiter}v\n" + "".join(f'{at}{delimiter}"{each}"\n' for at, each in enumerate(values))


def options_in(error):
    return re.findall(r"(\w+)='(.*?)'", str(error.value))


@pytest.fixture
def schema_of(tmp_path):
    def infer(text, earlier=(), **given):
        (tmp_path / "f").write_text(text)
        scanner = Scanner(ReaderOptions("csv", INFER | given))
        columns = scanner.inspect(Listing(str(tmp_path), scanner.options, "/state").files)
        infer.warnings = columns.warnings
        return columns.schema({}, dict(earlier), json=False, typed=True)

    return infer


@pytest.mark.parametrize(
    "values",
    [
        ["12,5", "1300,25", "-3", "2500000"],
        ["12,50", "1.300,25", "-3,00", "2.500.000"],
        ["12,5", "1\u202f300,25", "\u22123", "2,5E+06"],
        ["12.5", "1,300.25", "-3", "2,500,000"],
        ["12.5", "1,300.25", "-3", "25,00,000"],
        ["12.5", "1\u2019300.25", "-3", "2'500'000"],
    ],
    ids=lambda values: values[3],
)
@pytest.mark.parametrize("declared", [{}, {"v": pa.float64()}], ids=["inferred", "declared"])
def test_the_option_that_a_refusal_names_reads_the_numbers(read, values, declared):
    with pytest.raises(JobError, match=r"f0, line [23]: v") as error:
        read("csv", column(values), declared=declared, **INFER)
    (option,) = options_in(error)
    rows = read("csv", column(values), declared=declared, **INFER, **dict([option]))
    assert [row["v"] for row in rows] == PRICES


@pytest.mark.parametrize(("value", "comma", "point"), [("1,300", 1.3, 1300), ("1.300", 1300, 1.3)])
def test_a_number_with_two_meanings_names_both(read, value, comma, point):
    with pytest.raises(JobError, match="f0, line 3: ") as error:
        read("csv", column(["7", value]), **INFER)
    assert sorted(options_in(error)) == [("decimalSeparator", ","), ("decimalSeparator", ".")]
    for separator, number in (",", comma), (".", point):
        assert read("csv", column(["7", value]), decimalSeparator=separator, **INFER)[1]["v"] == number


def test_a_point_among_semicolons_is_decimal_once_another_number_shows_it(read):
    declared = {"v": pa.decimal128(9, 3)}
    with pytest.raises(JobError, match="decimals or thousands"):
        read("csv", column(["1.300"]), declared=declared, header=True)
    for text in column(["1.300", "0.125"]), column(["1.300"], ","):
        assert read("csv", text, declared=declared, header=True)[0]["v"] == Decimal("1.3")


def test_the_separator_leaves_text_alone_and_refuses_the_other_one(read):
    rows = read("csv", "n;zip;note\n1,5;01234;1.300,5\n2;10115;a, b\n", decimalSeparator=",", **INFER)
    assert rows == [{"n": 1.5, "zip": "01234", "note": "1.300,5"}, {"n": 2, "zip": "10115", "note": "a, b"}]
    with pytest.raises(JobError, match=r"line 3: v: '12\.5' is not a number with decimalSeparator=','"):
        read("csv", column(["1.250", "12.5"]), decimalSeparator=",", **INFER)


@pytest.mark.parametrize(
    ("values", "patterns", "kind"),
    [
        (["31.01.2024", "1.2.2024"], ["d.M.yyyy"], pa.date32()),
        (["01/02/2024", "31/01/2024"], ["d/M/yyyy"], pa.date32()),
        (["1/31/24"], ["M/d/yy"], pa.date32()),
        (["01/02/2024"], ["d/M/yyyy", "M/d/yyyy"], pa.date32()),
        (["31-Jan-24"], ["d-MMM-yy"], pa.date32()),
        (["24-01-31"], ["dd-MM-yy", "yy-MM-dd"], pa.date32()),
        (["2024年1月31日"], ["yyyy年M月d日"], pa.date32()),
        (["31.01.2024 09:05", "31.01.2024 9:05:07"], ["d.M.yyyy H:mm[:ss]"], pa.timestamp("us", "UTC")),
        (["1/31/2024 9:05 PM"], ["M/d/yyyy h:mm[:ss] a"], pa.timestamp("us", "UTC")),
    ],
)
def test_dates_name_the_patterns_that_fit_them(schema_of, values, patterns, kind):
    with pytest.raises(JobError, match="f, line 2: v has dates such as") as error:
        schema_of(column(values))
    assert [pattern for _, pattern in options_in(error)] == patterns
    for option in options_in(error):
        assert schema_of(column(values), **dict([option])).types == [pa.int64(), kind]


def test_one_error_names_the_options_of_all_columns(schema_of):
    with pytest.raises(JobError) as error:
        schema_of("price;day;count\n12,5;31.01.2024;1\n3;01.02.2024;NA\n")
    assert options_in(error) == [("decimalSeparator", ","), ("dateFormat", "d.M.yyyy"), ("nullValue", "NA")]


def test_a_stray_text_is_found_in_any_part_of_a_file(read, monkeypatch):
    monkeypatch.setattr(scanning, "CHUNK_BYTES", 100)
    with pytest.raises(JobError, match="line 252: 'see note' would turn the numbers of v into text"):
        read("csv", column([*range(250), "see note", 1]), **INFER)
    assert read("csv", column([1, "see note", 1]), declared={"v": pa.string()}, **INFER)[0]["v"] == "1"


@pytest.mark.parametrize(
    "values",
    [["1", "2", "A", "B", "C", "D"], ["01234", "10115", "n/a"], ["1.2.3", "1.10.0"], ["1,2,3", "4"], ["NA", "EU"]],
)
def test_text_and_codes_stay_text(schema_of, values):
    assert (schema_of(column(values)).field("v").type, schema_of.warnings) == (pa.string(), [])


def test_a_column_that_is_stored_as_text_stays_text(schema_of):
    assert schema_of(column(["12,5"]), earlier={"v": pa.string()}).field("v").type == pa.string()


@pytest.mark.parametrize("value", ["$1,300.25", "12,50\u00a0€", "12%", "(12.50)"])
def test_an_amount_keeps_its_unit_with_a_warning(schema_of, value):
    assert schema_of(column([value])).field("v").type == pa.string()
    assert f"v is stored as text, because {value!r}" in schema_of.warnings[0]


@pytest.mark.parametrize(
    ("text", "line", "option"),
    [
        (CLEAN + "Total,,15.5,\n", 4, "totalsRow"),
        (CLEAN + ",Summe:,15.5,\n\n,,,\n", 4, "totalsRow"),
        (CLEAN + "Grand total,15.5\n", 4, "totalsRow"),
        (CLEAN.replace("day\n", "day\nno.,,EUR,\n"), 2, "unitsRow"),
    ],
)
def test_a_row_of_totals_or_units_needs_a_choice(read, text, line, option):
    for options in INFER, {"header": True}:
        with pytest.raises(JobError, match=f"line {line}: this looks like a row of .*{option}=skip"):
            read("csv", text, **options)
    assert read("csv", CLEAN, text, **INFER, **{option: "skip"}) == ROWS * 2
    assert len(read("csv", CLEAN, text, header=True, allowShortRows=True, **{option: "keep"})) == 5


@pytest.mark.parametrize("notes", ["Exported on 3 February,,,\n", "\nSource: shop\nPage 1 of 1,,,\n"])
def test_totals_are_found_above_notes(read, notes):
    text = CLEAN + ",Total,15.5,\n" + notes
    with pytest.raises(JobError, match=r"line 4: this looks like a row of totals"):
        read("csv", text, header=True)
    assert read("csv", text, totalsRow="skip", **INFER) == ROWS
    assert len(read("csv", CLEAN + "3,,,\n", totalsRow="skip", **INFER)) == 3


def test_rows_that_only_resemble_totals_or_units_are_data(read):
    rows = read("csv", "name,staff\nAcme,n/a\nTotal,3\nBolt,4\nTotal Energies,5\n", header=True, totalsRow="skip")
    assert len(rows) == 4


def test_the_totals_of_a_split_file_are_found_before_empty_lines(read, monkeypatch):
    monkeypatch.setattr(scanning, "CHUNK_BYTES", len(text := CLEAN + "Total,,15.5,\n"))
    monkeypatch.setattr(survey, "CUT_BYTES", 1)
    assert read("csv", text + "\n\n", totalsRow="skip", **INFER) == ROWS


def test_changing_totals_are_no_correction_of_a_cumulative_export(folder):
    for rows in "tea,1\nTotal,1\n", "tea,1\ncake,2\nTotal,3\n":
        folder.run({"f": f"item,price\n{rows}"}, format="csv", header="true", fileKind="cumulative", totalsRow="skip")
    assert folder.rows == ["tea,1", "cake,2"]


@pytest.mark.parametrize(("format", "option"), [("csv", "nanValue"), ("json", "allowComments"), ("text", "whole")])
def test_sparks_own_reader_must_be_asked_for(format, option):
    with pytest.raises(OptionError, match="set allowSparkReader=true"):
        frames._require_consent(ReaderOptions(format, {option: "x"}), [option])
    frames._require_consent(ReaderOptions(format, {option: "x", "allowSparkReader": True}), [option])
