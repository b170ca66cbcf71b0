"""Pairs, saved results and reports, with a case that starts no server."""

import re
import sys
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest

import bench.__main__ as runner
from bench import meter
from bench.cases import CASES, Case
from bench.compare import latency
from bench.results import Results

ROOT = Path(__file__).parents[3]


@pytest.fixture
def parts(monkeypatch):
    parts = {}
    monkeypatch.setitem(CASES, "fake", Case("fake", "", {"pairs": 2}))
    monkeypatch.setitem(sys.modules, "bench.fake", SimpleNamespace(PARTS=parts))
    monkeypatch.setattr(runner, "environment", lambda _: "")
    monkeypatch.setattr(meter, "wait_idle", lambda: None)
    return parts


@pytest.fixture
def main(parts, tmp_path):
    return lambda *words: runner.main(["fake", "--directory", str(tmp_path), *words])


def sides(calls, interrupt_at=None):
    def measure(side, figures):
        if len(calls) == interrupt_at:
            raise KeyboardInterrupt
        calls.append(side)
        return figures

    figures = {"ours": {"adds/s": 4000.0, "ms": 2.0}, "Java": {"adds/s": 1000.0, "ms": 1.0}}
    return {side: partial(measure, side, found) for side, found in figures.items()}


def test_sides_alternate_and_a_ratio_above_one_favours_the_first(parts, main, tmp_path):
    calls = []
    parts["adds"] = lambda run: run.compare("Adds", sides(calls))
    assert main() == 0
    assert calls == ["ours", "Java", "Java", "ours"]
    table = (tmp_path / "fake.md").read_text()
    assert "| Adds | adds/s | 4,000 | 1,000 | 4.00 (4.00, 4.00) |\n|  | ms | 2.00 | 1.00 | 0.50 (0.50, 0.50) |" in table
    assert "Adds: ms, against Java" in ElementTree.parse(tmp_path / "fake.svg").getroot().itertext()
    main("--pairs", "1")
    assert "| 4.00 | 4.00 (4.00, 4.00) |" in (tmp_path / "fake.md").read_text(), "the previous run's ratio follows"


def test_an_interrupted_run_keeps_its_whole_pairs_and_resumes(parts, main, tmp_path):
    calls = []
    parts["first"] = lambda run: calls.append("first")
    parts["adds"] = lambda run: run.compare("Adds", sides(calls, interrupt_at=4))
    assert main() == 130
    assert Results.load(tmp_path / "fake.json").ratios("Adds", "ms", "Java") == [0.5]
    calls.clear()
    assert main("--resume") == 0
    assert calls == ["Java", "ours"]
    assert Results.load(tmp_path / "fake.json").ratios("Adds", "ms", "Java") == [0.5, 0.5]


def test_a_failed_part_is_reported_and_the_next_gets_new_servers(parts, main, tmp_path):
    events = []

    @contextmanager
    def server():
        events.append("start")
        yield
        events.append("stop")

    def start(run):
        run.hold(server())

    def fail(run):
        run.shared(start)
        raise RuntimeError("no bookies")

    parts |= {"a": lambda run: run.shared(start), "b": fail, "c": lambda run: run.shared(start)}
    assert main() == 1
    assert events == ["start", "stop", "start", "stop"]
    assert "**b failed:** RuntimeError: no bookies" in (tmp_path / "fake.md").read_text()


def test_a_failed_part_keeps_its_logs_and_reports_the_free_space_before_its_data_is_deleted(
    parts, main, tmp_path, monkeypatch
):
    def disk_usage(_):
        return SimpleNamespace(free=2e8 if list(tmp_path.glob("data-*/0.log")) else 8e10)

    def fail(run):
        directory = run.directory()
        (directory / "bookie").mkdir()
        (directory / "bookie/log.txt").write_text("read-only")
        (directory / "0.log").write_text("entries")
        raise RuntimeError("no bookies")

    monkeypatch.setattr("bench.run.shutil.disk_usage", disk_usage)
    parts |= {"a": lambda run: (run.directory() / "log.txt").write_text("fine"), "b": fail}
    assert main() == 1
    assert "no bookies (The disk had 0.2 GB free." in (tmp_path / "fake.md").read_text()
    assert [path.read_text() for path in (tmp_path / "failed").rglob("*.*")] == ["read-only"]
    assert not list(tmp_path.glob("data-*"))


def test_logs_that_cannot_be_kept_do_not_hide_why_the_part_failed(parts, main, tmp_path):
    def fail(run):
        (run.directory() / "log.txt").write_text("read-only")
        (tmp_path / "failed").touch()  # mkdir fails, as on a full disk
        raise RuntimeError("no bookies")

    parts |= {"a": fail}
    assert main() == 1
    report = (tmp_path / "fake.md").read_text()
    assert "RuntimeError: no bookies (The disk had" in report
    assert "Not all server logs could be kept" in report


def test_the_report_names_a_part_with_stolen_time(parts, main, tmp_path, monkeypatch):
    host = {"stolen s": 7.0}
    monkeypatch.setattr(meter, "host_seconds", host.copy)
    parts |= {"disturbed": lambda _: host.update({"stolen s": 1007.0}), "quiet": lambda _: None}
    assert main() == 0
    assert re.findall(r"hypervisor took (\S+) s .*: (.*)", (tmp_path / "fake.md").read_text()) == [
        ("1000.0", "disturbed")
    ]


@pytest.mark.parametrize(("words", "error"), [("--only x", "matches none of: adds"), ("--pairs 0", "at least 1")])
def test_bad_options_are_refused(parts, main, capsys, words, error):
    parts["adds"] = None
    with pytest.raises(SystemExit):
        main(*words.split())
    assert error in capsys.readouterr().err


def test_commands_in_the_docs_and_the_makefile_name_cases():
    pages = [ROOT / "Makefile", *ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
    named = {name for page in pages for name in re.findall(r"-m bench ([a-z]+)", page.read_text())}
    assert named == set(CASES)


def fixed_rates():
    rows = {latency.MAXIMUM: {"ours": [{"appends/s": 80_000.0}], "Java": [{"appends/s": 40_000.0}]}}
    for percent, row in latency.ROWS.items():
        rows[row] = {"ours": [{"p50 ms": 2.0, "p99 ms": float(percent)}], "Java": [{"p50 ms": 3.0, "p99 ms": 50.0}]}
    return Results(rows=rows)


def test_the_latency_chart_has_both_systems_at_shares_of_the_slower_maximum():
    texts = set(ElementTree.fromstring(latency.chart(fixed_rates())).itertext())
    assert {"25%: 10,000/s", "75%: 30,000/s", "ours, p99", "Java, p50"} <= texts
    assert latency.chart(Results()) == ""


def test_targets_are_met_missed_or_not_measured():
    pytest.importorskip("confluent_kafka")
    from bench import targets

    results = fixed_rates()
    results.rows["Audit, 100,000 ledgers on etcd"] = {"ours": [{"CPU s": 3.0}], "baseline": [{"CPU s": 12.0}]}
    results.rows["Audit, 1,000,000 ledgers on etcd"] = {"ours": [{"CPU s": 36.0}]}
    results.rows["A new bookie, 1,000,000 ledgers on etcd"] = {"ours": [{"CPU s": 30.0}]}  # without a baseline
    results.rows["Java's client, 1 KB"] = {"ours": [{"bookies' CPU µs": 10.0}], "Java": [{"bookies' CPU µs": 30.0}]}
    measured = [
        line.split(" | ")[1:] for line in targets.summary(results).splitlines()[2:] if "not measured" not in line
    ]
    assert measured == [
        ["0.25", "≤ 0.333", "met |"],
        ["1.20", "≤ 1", "**missed** |"],
        ["3.00", "≥ 2", "met |"],
        ["0.50", "≤ 1", "met |"],
        ["1.00", "≤ 1", "met |"],
        ["1.50", "≤ 1", "**missed** |"],
    ]
