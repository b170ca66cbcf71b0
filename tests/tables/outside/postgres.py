"""A PostgreSQL server on the loopback interface, and the comparison of its rows with those of a table."""

import json
import os
import shutil
import signal
import subprocess
import tempfile
from contextlib import contextmanager
from datetime import date, datetime, time
from decimal import Decimal
from pathlib import Path

from bookkeeper.runtime.ports import free_port
from tests.support.programs import require
from tests.support.waiting import wait_until

_PARSERS = {
    "bytea": lambda text: bytes.fromhex(text[2:]),
    "date": date.fromisoformat,
    "timestamp": datetime.fromisoformat,
    "timestamptz": datetime.fromisoformat,
    "time": lambda text: str(time.fromisoformat(text)),
    "float8": float,
    "numeric": Decimal,
}


def _program(name):
    return max(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"), default=None) or require(name)


class Postgres:
    """Runs SQL when called, and returns the output."""

    def __init__(self, port):
        self.port = port
        self.address = ["-h", "127.0.0.1", "-p", str(port), "-U", "postgres"]

    def __call__(self, sql):
        command = [_program("psql"), *self.address, "-XqAt", "-v", "ON_ERROR_STOP=1"]
        done = subprocess.run(command, input=sql, capture_output=True, encoding="utf-8")
        assert done.returncode == 0, done.stderr
        return done.stdout

    def dump(self, table):
        """Return a table's column types and rows, as JSON text."""
        columns = f"information_schema.columns where table_schema = 'public' and table_name = '{table}'"
        kinds = f"select json_object_agg(column_name, udt_name) from {columns}"
        return self(f"select json_build_array(({kinds}), (select json_agg(t) from {table} t))")


@contextmanager
def postgres():
    user = "nobody" if os.geteuid() == 0 else None  # it refuses to run as root
    with tempfile.TemporaryDirectory() as folder:
        if user:
            shutil.chown(folder, user)
        options = {"user": user, "cwd": folder, "stdout": subprocess.DEVNULL}
        words = ["-D", "data", "-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync"]
        subprocess.run([_program("initdb"), *words], check=True, **options)
        database = Postgres(free_port())
        words = ["-D", "data", "-h", "127.0.0.1", "-p", str(database.port), "-k", "", "-F", "--wal_level=logical"]
        with subprocess.Popen([_program("postgres"), *words, "--log_min_messages=panic"], **options) as server:
            try:
                ready = [_program("pg_isready"), "-q", *database.address]
                wait_until(lambda: subprocess.call(ready) == 0, "PostgreSQL's start", 120)
                yield database
            finally:
                server.send_signal(signal.SIGQUIT)


def _parsed(kind, value):
    if value is not None and kind.startswith("_"):
        return [_parsed(kind[1:], each) for each in value]
    return _PARSERS[kind](value) if value is not None and kind in _PARSERS else value


def _comparable(kind, value):
    if isinstance(value, str) and kind in ("jsonb", "hstore", "numeric"):  # the table has these as text
        return json.loads(value, parse_float=Decimal)
    return repr(value) if isinstance(value, float) else value


def assert_same_rows(table, dump, label=""):
    """Compare an Arrow table with `Postgres.dump`. A column that only one of them has must be null."""
    kinds, rows = json.loads(dump, parse_float=Decimal)
    expected = [{name: _parsed(kinds[name], value) for name, value in row.items()} for row in rows or ()]
    found = table.select([name for name in table.column_names if not name.startswith("_")]).to_pylist()
    for some in found, expected:
        some.sort(key=lambda row: row["id"])
    ids = [[row["id"] for row in some] for some in (found, expected)]
    assert ids[0] == ids[1], f"{label}: the table has the keys {ids[0]}, and the database {ids[1]}"
    for ours, theirs in zip(found, expected, strict=True):
        for name in ours | theirs:
            got, wanted = (_comparable(kinds.get(name), row.get(name)) for row in (ours, theirs))
            assert got == wanted, f"{label}: {name} of row {ours['id']} is {got!r:.80}, not {wanted!r:.80}"
