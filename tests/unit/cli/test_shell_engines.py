"""The offline commands on directories that Java's SortedLedgerStorage wrote."""

import json
import shutil

import pytest

from bookkeeper.bookie.storage.index_files.format import decode_header
from bookkeeper.protocol.digest import master_key
from tests.support import golden
from tests.unit.cli.test_shell_stopped import IP, shell, stamp
from tests.unit.cli.test_shell_stopped import conf as conf

REGENERATE = "regenerate-interleaved-storage-index-file"


@pytest.fixture
def current(conf, tmp_path):
    stamp(conf, IP)
    source = golden.unpack(tmp_path / "java", "sorted") / "b1/ledgers/current"
    (source / "VERSION").unlink()
    return shutil.copytree(source, tmp_path / "l/current", dirs_exist_ok=True)


def succeed(conf, *words):
    code, out, err = shell(conf, *words)
    assert code == 0, err
    return out


def index_files(current):
    return {path: path.read_bytes() for path in current.rglob("*.idx")}


def test_a_round_trip_reproduces_javas_files(conf, current):
    files, listing = index_files(current), succeed(conf, "ledger", "1", "-m")
    checked = succeed(conf, "localconsistencycheck")
    assert "(9 ledgers" in checked
    assert not (current / "index-catalog").exists()
    code, out, err = shell(conf, "convert-to-db-storage")
    assert (code, "ldb.DbLedgerStorage" in out, "ledger 1 of 9" in err) == (0, True, True)
    assert not index_files(current)
    assert (succeed(conf, "ledger", "1", "-m"), succeed(conf, "localconsistencycheck")) == (listing, checked)
    assert "rebuild-db-ledger-locations-index" in shell(conf, REGENERATE, "-l", "1")[2]
    assert json.loads(succeed(conf, "convert-to-interleaved-storage", "--json"))["ledgers"] == 9
    assert index_files(current) == files


def test_a_deleted_file_is_regenerated_and_fenced(conf, current):
    path = current / "0/1/1.idx"
    original = path.read_bytes()
    path.unlink()
    found = succeed(conf, REGENERATE, "-l", "1,2", "-dryRun")
    assert not path.exists()
    assert succeed(conf, REGENERATE, "-l", "1,2", "-password", "p") == found.replace("found", "indexed")
    assert path.read_bytes()[1024:] == original[1024:]
    header = decode_header(path.read_bytes())
    assert (header.fenced, header.master_key) == (True, master_key(b"p"))


def test_the_consistency_check_reports_a_torn_file(conf, current):
    path = current / "0/1/1.idx"
    path.write_bytes(path.read_bytes()[:1100])
    code, _, err = shell(conf, "localconsistencycheck")
    assert (code, f"{REGENERATE} -l 1" in err, path.stat().st_size) == (1, True, 1100)


def test_the_consistency_check_says_that_it_cannot_see_slots_lost_under_java(conf, current):
    assert "cannot see entries that they lack" in shell(conf, "localconsistencycheck")[2]


def test_mistakes_leave_the_index_alone(conf, current):
    files = index_files(current)
    for *words, message in (
        (REGENERATE, "-l", "1,x", "decimal ledger ids"),
        (REGENERATE, "-l", "99", "check the id"),
        (REGENERATE, "-l", "1", "-b", "!", "not valid base64"),
        ("rebuild-db-ledgers-index", "-f", "Sorted or Interleaved"),
        ("rebuild-db-ledger-locations-index", "Sorted or Interleaved"),
        ("check-db-ledgers-index", "Sorted or Interleaved"),
    ):
        code, _, err = shell(conf, *words)
        assert code
        assert message in err
    conf.write_text(conf.read_text().rstrip() + f",{conf.parent}/other\n")
    assert "list ledgerDirectories" in shell(conf, "convert-to-db-storage")[2]
    assert index_files(current) == files
    assert not (current / "ledgers").exists()
