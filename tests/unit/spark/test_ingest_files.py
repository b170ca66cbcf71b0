"""Ingest reads each file exactly, or names its line and the cause. No Spark session is needed."""

import bz2
import csv
import gzip
import io
import json
import lzma
import random
import tarfile
from datetime import UTC, date, datetime, time
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest

pytest.importorskip("pyspark")

import pyarrow as pa
import pyarrow.parquet as pq

from bookkeeper.ingest.files.listing import Listing
from bookkeeper.ingest.parsing import csv_dialect, json_rows, scanning, survey
from bookkeeper.ingest.parsing.conversion import converter
from bookkeeper.ingest.parsing.csv_rows import CsvLayout
from bookkeeper.ingest.parsing.scanning import FILE, LINE, PROBLEM, TEXT
from bookkeeper.ingest.reader_options import ReaderOptions
from bookkeeper.spark.errors import JobError, OptionError
from tests.support.scanner import Scanner

CLEAN = "id,name,price\n1,crème,12.50\n2,tea,3\n"
ROWS = [{"id": "1", "name": "crème", "price": "12.50"}, {"id": "2", "name": "tea", "price": "3"}]


@pytest.fixture
def read(tmp_path):
    """Returns the columns of each row, or its text if there are none. Raises the first problem."""

    def run(format, *contents, typed=False, declared=None, usual=None, **given):
        for number, content in enumerate(contents):
            if isinstance(content, dict):
                pq.write_table(pa.table(content), tmp_path / f"f{number}")
            else:
                (tmp_path / f"f{number}").write_bytes(content.encode() if isinstance(content, str) else content)
        options, run.warnings = ReaderOptions(format, given), []
        assert not options.spark_only()
        files = Listing(str(tmp_path), options, "/state").files
        scanner = Scanner(options, declared or {}, parse_json=typed, require_utf8=typed, delimiter=usual)
        scanner = scanner.with_delimiter(files) if format == "csv" else scanner
        scanner = scanner.with_dialect([scanner.survey(file) for file in files])
        schema = scanner.inspect(files).schema(scanner.declared, {}, json=format == "json", typed=typed)
        batches = [batch for file in files for batch in scanner.batches(file, schema, run.warnings.append)]
        rows = [row for batch in batches for row in batch.to_pylist()]
        for row in rows:
            if row[PROBLEM]:
                raise JobError(f"{row[FILE]}, line {row[LINE]}: {row[PROBLEM]}")
        return [{name: row[name] for name in schema.names} or row[TEXT] for row in rows]

    return run


@pytest.fixture
def small_chunks(monkeypatch):
    monkeypatch.setattr(scanning, "CHUNK_BYTES", 1)
    monkeypatch.setattr(json_rows, "HEAD_BYTES", 20)


SAVED_AS = {
    **{name: lambda text, name=name: text.encode(name) for name in ("utf-8-sig", "utf-16", "utf-32")},
    "utf-16-be": lambda text: f"\ufeff{text}".encode("utf-16-be"),
    **{each.__name__: lambda text, each=each: each.compress(text.encode("utf-16")) for each in (gzip, bz2, lzma)},
    "crlf": lambda text: text.replace("\n", "\r\n"),
    "cr": lambda text: text.replace("\n", "\r"),
    "no final newline": str.rstrip,
}


@pytest.mark.parametrize("form", SAVED_AS)
def test_encodings_compression_and_line_ends(read, small_chunks, form):
    save, lines = SAVED_AS[form], '{"é": 1.10}\n{"É":null}\n'
    assert read("csv", save(CLEAN), header=True) == ROWS
    assert read("json", save(lines)) == read("text", save(lines)) == lines.encode().splitlines()


@pytest.mark.parametrize("delimiter", ",;\t|")
@pytest.mark.parametrize(
    "text",
    [
        CLEAN,
        "sep=,\n" + CLEAN,
        "Sales\n" + CLEAN,
        "Sales,,\n,,\n" + CLEAN,
        "# From: shop\n# Day: 2024-01-31\n" + CLEAN,
        "Exported:,2024-01-31\n\n" + CLEAN,
        "Sales, March\n\n" + CLEAN,
        "\n" * 300 + CLEAN,
        CLEAN.replace("\n", "\n,,\n \n"),
        CLEAN.replace("\n", ",\n"),
        CLEAN.replace(",", ", "),
    ],
    ids=lambda text: text[:24],
)
def test_csv_layouts_give_the_same_rows(read, text, delimiter):
    assert read("csv", text.replace(",", delimiter), header=True) == ROWS


@pytest.mark.parametrize(
    ("text", "options", "rows"),
    [
        ("a;b\n1,5;2,5\n", {}, [{"a": "1,5", "b": "2,5"}]),
        ("1,5;2,5\n", {"header": False}, [{"_c0": "1,5", "_c1": "2,5"}]),
        ("id,tags\n1,a;b;c\n2,d;e;f\n", {}, [{"id": "1", "tags": "a;b;c"}, {"id": "2", "tags": "d;e;f"}]),
        ("note\nplain\na;b\n", {}, [{"note": "plain"}, {"note": "a;b"}]),
        ('a, b\n1, x\n2,"y, z"\n', {}, [{"a": "1", "b": "x"}, {"a": "2", "b": "y, z"}]),
        ("a;b\n1;2\n", {"sep": ","}, [{"a;b": "1;2"}]),
        ("tags\na|b|c\na|b|c\n", {"skipRows": 0}, [{"tags": "a|b|c"}] * 2),
        ("Sales, May\na;b\n" + "x;1,5\n" * 20, {}, [{"a": "x", "b": "1,5"}] * 20),
        (",v\nx,y\nz,1\n", {"unitsRow": "keep"}, [{"_c0": "x", "v": "y"}, {"_c0": "z", "v": "1"}]),
        (",v\n0,x\n", {}, [{"_c0": "0", "v": "x"}]),
        ("#,a,a\n#1,2,3\n", {}, [{"#": "#1", "a1": "2", "a2": "3"}]),
        ('a,b\n"say \\"x\\",\n\\"y",\\\\host\n', {}, [{"a": 'say "x",\n"y', "b": "\\\\host"}]),
        ('a,b\n"C:\\",24" wide\n', {}, [{"a": "C:\\", "b": '24" wide'}]),
        (
            "x,y\na,b\n%c\nNA,'1,2'\n",
            {"skipRows": 1, "comment": "%", "nullValue": "NA", "quote": "'"},
            [{"a": None, "b": "1,2"}],
        ),
        (CLEAN.encode("cp1252"), {"encoding": "windows-1252"}, ROWS),
    ],
)
def test_csv_hard_cases(read, text, options, rows):
    assert read("csv", text, **{"header": True, **options}) == rows


def test_random_standard_csv_round_trips(read):
    rng = random.Random(1)
    for _ in range(150):
        names = list("abcd")[: rng.randint(2, 4)]
        rows = [
            {name: "".join(rng.sample(',;|\t"\\\r\n #1é\0', rng.randint(0, 4))) + "x" for name in names}
            for _ in range(rng.randint(1, 5))
        ]
        writer = csv.DictWriter(out := io.StringIO(), names, delimiter=rng.choice(",;\t|"))
        writer.writeheader()
        writer.writerows(rows)
        assert read("csv", out.getvalue(), header=True, encoding="utf-8") == rows


@pytest.mark.parametrize(
    ("format", "content", "message"),
    [
        ("csv", 'a,b\n"1\n1",2\n3,4,5\n', "line 4: expected 2 fields"),
        ("csv", "a,b\nx,y,z\nu,v,w\n", "line 2: expected 2 fields"),
        ("csv", "a,b\n1,2\n3\n", "line 3: expected 2 fields"),
        ("csv", "a,b\n1,2\n\nx,y,z\n1,2,3\n", "line 4: expected 2 fields"),
        ("csv", "name\nSmith, Al\nJones, Bo\n", "line 1: this is a title or"),
        ("csv", "Report\nname;city\nAl;Rome\n", "line 1: .*skipRows=1"),
        ("csv", "Report,\nname,city\nAl,Rome\n", "line 1: .*skipRows=1"),
        ("csv", "id,,\n1,2,3\n4,5,6\n", "line 1: this is a title or"),
        ("csv", "a\tb\n1\n2\n3\t4\n", "line 2: expected 2 fields"),
        ("csv", 'a,b\n1,"2\n3,4\n', "line 2: malformed quoting"),
        ("csv", "a,b;c\nd,e;f\n", "line 1: the delimiter could be"),
        ("csv", "Shop,Lyon\nYear,2024\n\n" + CLEAN, "line 4: .*skipRows"),  # a title, or a first table
        ("csv", CLEAN + CLEAN, "line 4: the header is repeated"),
        ("csv", CLEAN.encode("cp1252"), "line 2: .*encoding=windows-1252"),
        ("csv", b"PK\x03\x04", "spreadsheet"),
        ("json", '{"a":1}\n\n{"a":1,}', "line 3: invalid JSON"),
        ("json", '{"a":1}{"a":2}', "line 1: .*its own line, or set multiLine"),
        ("csv", "a,b\n1,2\n3\n", "line 3: .*allowShortRows"),
        pytest.param("csv", "a," * 20_481, "line 1: .*more than 20,480 fields", id="wide header"),
        pytest.param("csv", "a,b\n1,2\n" + "1," * 20_481, "line 3: .*more than 20,480 fields", id="wide row"),
        pytest.param("json", "1\n[" + "1," * (1 << 21) + "1]", "line 2: .*more than 2,097,152 values", id="long array"),
        pytest.param("text", gzip.compress(tarfile.TarInfo("a.log").tobuf()), "tar archive", id="tar"),
        ("json", '{"a":NaN}', "line 1: NaN"),
        ("json", '[{"a":1},\n{"a":2}', "line 2: .*truncated"),
        ("json", '[{"a":1},\n{"a":\n}]', "line 3: invalid JSON"),
        ("text", gzip.compress(b"line\n", mtime=0)[:-4], "gzip data is truncated"),
        ("text", "a\nb".encode("utf-16")[:-1], "line 2: .*not valid utf-16"),
        ("parquet", "text", "Parquet"),
    ],
)
def test_refusals_name_file_line_and_cause(read, format, content, message):
    with pytest.raises(JobError, match=f"f0.*{message}"):
        read(format, content, **{"header": True} if format == "csv" else {})


@pytest.mark.parametrize(
    ("text", "options", "message", "choice", "count"),
    [
        (CLEAN, {}, "line 1: this looks like a header; set header=true", {"header": False}, 3),
        ("name,town\nAl,Rome\n", {}, "line 1: this looks like a header", {"header": True}, 1),
        ("\n1,tea\n2,cake\n", {"header": True}, "line 2: this looks like data.*skipRows=1", {"skipRows": 1}, 1),
        ("Sales\n\nitem\ntea\n", {"header": True}, "line 1: this may be a title; set skipRows=2", {"skipRows": 2}, 1),
    ],
)
def test_a_first_row_that_may_be_misread_needs_a_choice(read, text, options, message, choice, count):
    with pytest.raises(JobError, match=message):
        read("csv", text, **options)
    assert (len(read("csv", text, **options, **choice)), read.warnings) == (count, [])


def test_a_line_of_text_keeps_bytes_that_are_not_utf_8(read):
    assert read("text", b"a\n\n\xff\n") == [b"a", b"", b"\xff"]
    assert "line 3 is not UTF-8" in read.warnings[0]


def test_a_stray_option_does_not_switch_the_checks_off():
    with pytest.raises(OptionError, match="did you mean header"):
        ReaderOptions("csv", {"headers": "true"})
    options = ReaderOptions("json", {"header": "true", "allowComments": "true"})
    assert (options.ignored(), options.spark_only()) == (["header"], ["allowcomments"])


def test_json_documents(read, small_chunks):
    values = [{"a": 'x " ]', "b": [1, {}]}, 12345.5e30, None]
    compact = [json.dumps(each, separators=(",", ":")).encode() for each in values]
    assert read("json", json.dumps(values, indent=2)) == read("json", b"[%b]" % b",".join(compact)) == compact
    assert read("json", json.dumps(values[0], indent=2)) == compact[:1]
    assert read("json", "[1, 2]\n[3]\n") == [b"[1, 2]", b"[3]"]


def test_inferred_types_hold_every_value(read):
    rows = read(
        "csv", "zip,n,x,day\n01234,1,1,2024-01-31\n", "X,n\n12345678901234567.89,2.5\n", header=True, inferSchema=True
    )
    assert rows == [
        {"zip": "01234", "n": 1.0, "x": 1, "day": date(2024, 1, 31)},
        {"zip": None, "n": 2.5, "x": Decimal("12345678901234567.89"), "day": None},
    ]
    rows = read("json", '{"n":9007199254740993,"o":{}}', '{"n":0.5}', typed=True)
    assert rows == [{"n": 9007199254740993}, {"n": Decimal("0.5")}]


@pytest.mark.parametrize("second", ['{"n":"n/a"}', '{"N":2}', '{"n":1,"n":2}', "[1]", '{"s":"\\ud800"}'])
def test_json_that_does_not_fit_columns_is_refused(read, second):
    with pytest.raises(JobError, match="f0, line 2"):
        read("json", '{"n":1}\n' + second, typed=True)


@pytest.mark.parametrize(
    ("kind", "good", "value", "bad"),
    [
        (pa.int8(), " -12.0", -12, ["128", "1.5", "1_0", "1,0"]),
        (pa.decimal128(4, 2), "1.250E+01", Decimal("12.5"), ["12,50", "1.005", "100", "NaN"]),
        (pa.float64(), "0.10000000000000001", 0.1, ["9007199254740993", "1e999", "1e-999"]),
        (pa.date32(), "2024-01-31", date(2024, 1, 31), ["45355", "01/02/2024"]),
        (
            pa.timestamp("us", "UTC"),
            "2024-01-31 01:00",
            datetime(2024, 1, 31, tzinfo=UTC),
            ["2024-01-31T00:00:00.1234567"],
        ),
        (pa.map_(pa.string(), pa.bool_()), {"a": True}, [("a", True)], ["x", {"a": "yes"}]),
    ],
)
def test_conversion_never_alters_a_value(kind, good, value, bad):
    convert = converter(kind, ZoneInfo("Europe/Paris"))
    assert convert(good) == value
    for each in bad:
        with pytest.raises(ValueError, match="is not"):
            convert(each)


def test_parquet_types_are_merged_without_loss(read):
    first = {"n": pa.array([1], pa.int8()), "at": pa.array([1], pa.timestamp("ns")), "s": [{"a": 1}], "t": [time(1)]}
    second = {"N": pa.array([2**64 - 1], pa.uint64()), "s": [{"b": "x", "a": 2}], "t": [None]}
    assert read("parquet", first, second) == [
        {"n": 1, "at": "1970-01-01 00:00:00.000000001", "s": {"a": 1, "b": None}, "t": "01:00:00.000000"},
        {"n": 2**64 - 1, "at": None, "s": {"a": 2, "b": "x"}, "t": None},
    ]
    with pytest.raises(JobError, match="f0, line 1: n: '1152921504606846977' is not a number"):
        read("parquet", {"n": [2**60 + 1]}, {"n": [0.5]})
    with pytest.raises(JobError, match="f1: the column n is string here"):
        read("parquet", {"n": [1]}, {"n": ["x"]})
    with pytest.raises(JobError, match=r"f1, line 1: n: '1\.005' is not a number"):
        read("parquet", {"n": [0.1]}, {"n": [1.005]}, declared={"n": pa.decimal128(5, 2)})


def test_partition_values_join_json_objects(read, tmp_path):
    (tmp_path / "month=03/city=a%2Fb").mkdir(parents=True)
    (tmp_path / "month=03/city=a%2Fb/part").write_text('{"n": 1.10}\n')
    options = ReaderOptions("json", {})
    (file,) = Listing(str(tmp_path), options, "/state").files
    (batch,) = Scanner(options).batches(file, pa.schema([]), pytest.fail)
    assert batch[TEXT].to_pylist() == [b'{"n": 1.10,"month":3,"city":"a/b"}']


def test_a_file_that_grows_during_the_run_is_refused(tmp_path):
    (tmp_path / "a").write_text("half")
    options = ReaderOptions("text", {})
    (file,) = Listing(str(tmp_path), options, "/state").files
    (tmp_path / "a").write_text("half a line")
    with pytest.raises(JobError, match="changed during the ingest"):
        list(Scanner(options).batches(file, pa.schema([]), pytest.fail))


def test_partition_values_of_codes_and_text_columns_keep_leading_zeros(tmp_path):
    for code in "007", "x":
        directory = tmp_path / f"month=03/ZIP=01234/Shop=07/code={code}"
        directory.mkdir(parents=True)
        (directory / "a.json").write_text("{}")
    options = ReaderOptions("json", {})
    first, _ = Listing(str(tmp_path), options, "", {"shop"}).files
    (batch,) = Scanner(options).batches(first, pa.schema([]), print)
    assert batch[TEXT].to_pylist() == [b'{"month":3,"ZIP":"01234","Shop":"07","code":"007"}']


def test_a_row_of_many_lines_is_limited(read, monkeypatch):
    content = "a,b\n" + "1,2\n" * 300 + '1,"x\n' + '","y\n' * 2000
    monkeypatch.setattr(scanning, "CHUNK_BYTES", 500)
    for module in csv_dialect, survey:
        with monkeypatch.context() as patch:
            patch.setattr(module, "MAX_ROW_BYTES", 5000)
            with pytest.raises(JobError, match="line 302: the row is longer"):
                read("csv", content, header=True)


def test_short_rows_and_late_unnamed_columns(read):
    assert read("csv", "a,b\n1,2\n3\n", header=True, allowShortRows=True)[1] == {"a": "3", "b": None}
    rows = read("csv", "a,b,,\n" + "1,2,,\n" * 300 + "3,4,late,\n", header=True)
    assert rows[-2:] == [{"a": "1", "b": "2", "_c2": None}, {"a": "3", "b": "4", "_c2": "late"}]


def test_the_escape_character_is_decided_for_the_source(read):
    doubled = 'id,path\n1,"C:\\\\in, old"\n'
    with pytest.raises(JobError, match=r"f0: the two backslashes in .* may stand for one or two; set escape="):
        read("csv", doubled, header=True)
    for escape, path in ("\\", r"C:\in, old"), ('"', r"C:\\in, old"):
        assert read("csv", doubled, header=True, escape=escape)[0]["path"] == path
    for proof, path in ('"say \\"x\\", y"', r"C:\in, old"), ('"say ""x"""', r"C:\\in, old"):
        assert read("csv", doubled, f"id,path\n2,{proof}\n", header=True)[0]["path"] == path
        assert not read.warnings


def test_one_array_is_read_like_the_lines_of_other_files(read):
    assert read("json", '[1,"a"]\n') == [b"1", b'"a"']
    assert "multiLine=false" in read.warnings[0]
    assert read("json", '[1,"a"]\n', "[2]\n[3]\n") == [b'[1,"a"]', b"[2]", b"[3]"]


def test_parquet_row_groups_are_separate_parts(read, tmp_path, monkeypatch):
    monkeypatch.setattr(scanning, "CUT_BYTES", 1)
    pq.write_table(pa.table({"n": [1, 2, 3, 4, 300]}), tmp_path / "f0", row_group_size=2)
    assert [row["n"] for row in read("parquet")] == [1, 2, 3, 4, 300]
    with pytest.raises(JobError, match="line 5: n: '300' is not an integer of 8 bits"):
        read("parquet", declared={"n": pa.int8()})


def test_the_delimiter_of_the_source_decides(read):
    agent = "Browser/5.0 (Linux; U; Mobile; en; Tablet)"
    row = {"_c0": "3", "_c1": agent}
    with pytest.raises(JobError, match="could be ',' or ';'; set the option sep"):
        read("csv", f"3,{agent}\n")
    assert read("csv", f"3,{agent}\n", usual=",") == read("csv", f'3;"{agent}"\n', usual=",") == [row]
    for disagreeing in "1,5;2,5\n", "1,a;b\n2,c;d,extra\n":
        with pytest.raises(JobError, match="set the option sep"):
            read("csv", disagreeing, usual=",")
    assert read("csv", f"3,{agent}\n", "4,curl\n")[0] == row


@pytest.mark.parametrize("header", [True, False])
def test_generated_csv_with_lists_in_its_values(header):
    rng, options = random.Random(2), ReaderOptions("csv", {"header": header})
    for _ in range(260):
        names, delimiter = ["Item name", "Size", "Tags", "Shop"][: rng.randint(2, 4)], rng.choice(",;\t|")
        marks = rng.choices([*",;\t|", ", "], k=len(names))
        rows = [
            [mark.join(rng.choices(["red", "dark oak", "7"], k=rng.choice([1, 3, 3]))) for mark in marks]
            for _ in range(rng.randint(1, 5))
        ]
        csv.writer(out := io.StringIO(), delimiter=delimiter).writerows([names] * header + rows)
        text = out.getvalue()
        layout = CsvLayout.read([text.encode()], options, None if header else delimiter)
        assert [row.fields for row in layout.dialect.rows(text[layout.offset :].splitlines(), 1)] == rows, text


@pytest.mark.parametrize("header", ["id,town", '"id","town"'])
def test_the_bom_of_a_concatenated_file_is_no_data(read, header):
    with pytest.raises(JobError, match="line 3: the header is repeated"):
        read("csv", f"\ufeff{header}\n1,Bern\n" * 2, header=True)
    assert read("csv", "\ufeff1,Bern\n" * 2) == [{"_c0": "1", "_c1": "Bern"}] * 2


@pytest.mark.parametrize("format", ["csv", "json", "text"])
@pytest.mark.parametrize("named", ["cp1252", "utf-16-le", "utf-16-be", "utf-32-le"])
def test_text_follows_its_byte_order_mark_or_else_the_named_encoding(read, small_chunks, format, named):
    text, options = '["Köln"]\n' * 2, {"header": False}
    expected = read(format, text, **options)
    for actual in named, "utf-8-sig", "utf-16":
        assert read(format, text.encode(actual), encoding=named, **options) == expected
    if named != "cp1252":
        with pytest.raises(JobError, match=r"f0, line 1: the text contains NUL.*encoding=utf-16-le"):
            read(format, text.encode(named), **options)


def test_a_named_encoding_is_trusted(read):
    assert read("text", "Ã¶\n".encode("cp1252"), encoding="cp1252") == ["Ã¶".encode()]
    assert read("text", "a\nb\0c\n", encoding="utf-8") == [b"a", b"b\0c"]
    for encoding in "utf-8", "utf-16":
        with pytest.raises(JobError, match="line 2: the text contains NUL"):
            read("text", "a\nb\0c\n".encode(encoding))
    with pytest.raises(JobError, match="name the byte order too, as in utf-16-le"):
        read("text", "a\n".encode("utf-16-le"), encoding="utf-16")


def test_empty_arrays_and_objects_fix_no_type(tmp_path):
    def run(line, earlier):
        (tmp_path / "f").write_text(json.dumps(line))
        scanner = Scanner(ReaderOptions("json", {}), parse_json=True)
        files = Listing(str(tmp_path), scanner.options, "/state").files
        columns = scanner.inspect(files)
        schema = columns.schema({}, {each.name: each.type for each in earlier}, json=True, typed=True)
        (batch,) = scanner.scan(files, schema, pytest.fail)
        return schema, batch.select(schema.names).to_pylist(), [each.split()[0] for each in columns.warnings]

    empty = {"a": [], "o": {}, "deep": [{"n": 1, "a": [[]]}]}
    full = {"a": [{"n": 7}], "o": {"n": 1}, "deep": [{"n": 1, "a": [[2]]}]}
    schema, rows, warned = run(empty, [])
    assert (rows, warned) == ([{"deep": [{"n": 1}]}], ["a", "o", "deep.a"])
    schema, rows, warned = run(full, schema)
    assert (rows, warned) == ([full], [])
    assert run(empty, schema) == (schema, [empty | {"o": {"n": None}}], [])
