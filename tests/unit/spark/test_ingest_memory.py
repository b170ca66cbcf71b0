"""Rows beyond ingest's limits are refused, and those just within them read, in 1 GiB of memory."""

import gzip
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("pyspark")

SCAN = """
import resource, sys
resource.setrlimit(resource.RLIMIT_DATA, (1 << 30, 1 << 30))
from bookkeeper.spark.errors import JobError
from bookkeeper.ingest.files.listing import Listing
from bookkeeper.ingest.reader_options import ReaderOptions
from bookkeeper.ingest.parsing.scanning import PROBLEM
from tests.support.scanner import Scanner
options = ReaderOptions(sys.argv[2], {"header": "true"})
scanner, files = Scanner(options, parse_json=True), Listing(sys.argv[1], options, "/state").files
try:
    schema = scanner.inspect(files).schema({}, {}, json=False, typed=False)
    print([problem for batch in scanner.scan(files, schema, id) for problem in batch[PROBLEM].drop_null().to_pylist()])
except JobError as error:
    print(error)
"""
ROWS = b"a,b\n" + b"1,2\n" * 300
CASES = {
    "an unclosed quote": ("csv", ROWS + b'1,"x\n', b"x" * 1023 + b"\n", 1000, b"", "line 302: the row is longer"),
    "many quoted lines": (
        "csv",
        ROWS + b'1,"x\n',
        b'","' + b"x" * 1020 + b"\n",
        1000,
        b"",
        "line 302: the row is longer",
    ),
    "short lines": ("csv", ROWS + b'1,"x\n', b"x\n", 60, b'"\n', "line 302: the row is longer"),
    "a wide header": ("csv", b"", b"abc,", 8, b"", "more than 20,480 fields"),
    "a wide row": ("csv", ROWS, b"ab,", 60, b"\n", "more than 20,480 fields"),
    "an endless line": ("text", b"", b"x", 1000, b"", "line 1: the line is longer"),
    "many values": ("json", b'{}\n{"a":[', b"1,", 60, b"1]}\n", "more than 2,097,152 values"),
    "many values in an array": ("json", b'[\n{"a":[', b"{},", 60, b"1]}]", "more than 2,097,152 values"),
    "a long field": ("csv", b"a,b\n1,", b"x", 60, b"\n", "[]"),
    "a long string": ("json", b'{"a":"', b"x,", 60, b'"}\n', "[]"),
}


@pytest.mark.long
@pytest.mark.parametrize("case", CASES)
def test_large_rows(tmp_path, case):
    format, head, unit, mebibytes, tail, expected = CASES[case]
    middle = gzip.compress(unit * ((1 << 20) // len(unit))) * mebibytes
    (tmp_path / "f").write_bytes(gzip.compress(head) + middle + gzip.compress(tail))
    command, environ = [sys.executable, "-c", SCAN, tmp_path, format], os.environ | {"OPENBLAS_NUM_THREADS": "1"}
    assert expected in subprocess.check_output(command, env=environ, text=True, cwd=Path(__file__).parents[3])
