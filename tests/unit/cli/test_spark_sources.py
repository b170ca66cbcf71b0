"""A mistyped source is reported before Spark starts."""

from contextlib import nullcontext

import pytest
from typer.testing import CliRunner

import bookkeeper.sync
from bookkeeper.cli.app import app
from bookkeeper.ingest import job as ingest


@pytest.fixture
def invoke(tmp_path, monkeypatch):
    monkeypatch.setattr("bookkeeper.cli.spark.common.spark_session", lambda *_, **__: pytest.fail("Spark started"))
    monkeypatch.chdir(tmp_path)
    uri = f"sqlite://{tmp_path}/meta.db"

    def invoke(command):
        return CliRunner().invoke(app, command.split(), env={"BOOKKEEPER_URI": uri, "COLUMNS": "500"})

    assert invoke("metadata init").exit_code == 0
    with bookkeeper.sync.open_namespace(f"distributedlog-{uri}?namespace=/streams", create=True) as namespace:
        namespace.topics.create("users")
    return invoke


def test_a_mistyped_topic_is_compared_with_the_existing_ones(invoke):
    result = invoke("spark to-table user table")
    assert result.exit_code == 1
    assert "there is no topic user (did you mean users?)" in result.stderr


def test_a_missing_folder_leaves_no_checkpoint(invoke, tmp_path):
    result = invoke("spark ingest lgos log --checkpoint state")
    assert result.exit_code == 1
    assert f"no file or directory matches {tmp_path}/lgos" in result.stderr
    assert not (tmp_path / "state").exists()


@pytest.mark.parametrize("notices", [{}, {"changed": ["a"]}, {"warnings": ["a was rotated"]}])
def test_strict_ingest_fails_after_a_notice(invoke, tmp_path, monkeypatch, notices):
    (tmp_path / "a").write_text("row")
    monkeypatch.setattr("bookkeeper.cli.spark.common.SparkOptions.on_spark", lambda *_: nullcontext((None, None)))
    monkeypatch.setattr(ingest, "ingest", lambda *_: ingest.IngestReport(1, 1, 0, **notices))
    results = [
        invoke(f"spark ingest a log --checkpoint state {more}") for more in ("", "--strict", "--strict --follow")
    ]
    assert [each.exit_code for each in results] == [0, bool(notices), 2]
