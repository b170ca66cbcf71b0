"""docs/interop-results.md says what the recorded results say, and nothing else."""

from __future__ import annotations

from tests.interop.support import report
from tests.interop.support.report import PAGE, RESULTS, load, render


def test_the_page_is_what_was_recorded() -> None:
    assert PAGE.read_text() == render([load(path) for path in sorted(RESULTS.glob("*.json"))])


def test_recording_writes_the_whole_page(tmp_path, monkeypatch) -> None:
    page = tmp_path / "page.md"
    monkeypatch.setattr(report, "PAGE", page)
    monkeypatch.setattr(report, "RESULTS", tmp_path)
    run = report.Report("4.17.3", {"Disk": report.Area({"cookies": {"": report.PASSED}})}, "abc")
    run.record()
    generated = page.read_text()
    assert "| cookies | 1 passed |" in generated
    page.write_text("An edit.\n" + generated)
    run.record()
    assert page.read_text() == generated
