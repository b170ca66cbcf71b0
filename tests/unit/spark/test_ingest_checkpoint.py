"""Which files ingest reads: the listing, and the checkpoint through crashes and restores."""

import json
import os
import random
import shutil

import pytest

pytest.importorskip("pyspark")

from bookkeeper.ingest import checkpoint as module
from bookkeeper.ingest.files.listing import Listing
from bookkeeper.ingest.kinds.rule import FileRecord
from bookkeeper.ingest.reader_options import ReaderOptions
from bookkeeper.spark.errors import JobError
from bookkeeper.streams.formats.sink_marker import Marker


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def listed(root, source="", **options):
    found = Listing(f"{root}/{source}", ReaderOptions("text", options), f"{root}/state")
    names = [file.name for file in found.files], sorted(found.skipped)
    return [" ".join(os.path.relpath(name, root) for name in some) for some in names]


def test_listing_order_and_skipped_names(tmp_path):
    write(tmp_path, dict.fromkeys(["d10", "D9", "d1", "_x", "_SUCCESS", "sub/a", "k=1/[a]", "state/x"], "x"))
    os.utime(tmp_path / "d10", (0, 0))
    assert listed(tmp_path) == ["d1 D9 d10 k=1/[a]", "_x sub"]
    assert listed(tmp_path, recursiveFileLookup=True, maxFileAge="7d") == ["d1 D9 k=1/[a] sub/a", "_x d10"]
    assert listed(tmp_path, "{d?,s*/*}") == ["d1 sub/a", ""]
    assert listed(tmp_path, "k=1/[a]") == ["k=1/[a]", ""]
    assert listed(tmp_path, "sub/../_x") == ["_x", ""]
    with pytest.raises(JobError, match="no file or directory matches"):
        listed(tmp_path, "*.cvs")


def test_uncommitted_output_of_a_file_sink_is_skipped(tmp_path):
    write(tmp_path, {"a": "x", "b": "x", "_spark_metadata/0": 'v1\n{"path":"file:///out/a"}'})
    assert listed(tmp_path) == ["a", "b"]


@pytest.mark.parametrize("mode", ["delete", "archive"])
def test_clean_source_keeps_changed_files(tmp_path, mode):
    write(tmp_path, {"in/a": "x", "in/b": "x"})
    options = ReaderOptions("text", {"cleanSource": mode, "sourceArchiveDir": tmp_path / "done"})
    listing = Listing(str(tmp_path / "in"), options, "/state")
    write(tmp_path, {"in/b": "longer"})
    assert list(map(listing.clean, listing.files)) == [True, False]
    assert listed(tmp_path / "in") == ["b", ""]
    assert len(list(tmp_path.rglob("a"))) == (mode == "archive")


class Job:
    """The checkpoint protocol over a sink that is a list."""

    def __init__(self, root):
        self.root, self.markers, self.stored = root, {}, []

    def run(self, names, crash=None, stream="s", sink="job", streams="s", **options):
        checkpoint = module.Checkpoint(str(self.root), self.markers.get)
        with checkpoint.locked():
            checkpoint.load(stream, sink, streams.__contains__, **options)
            checkpoint.save()
            for name in [each for each in names if f"/{each}" not in checkpoint.state.files]:
                batch = checkpoint.begin({f"/{name}": FileRecord(f"/{name}", 1, 1)})
                if crash == "before publishing":
                    return
                self.markers[batch.sink] = Marker(batch.epoch, "run", fingerprint=batch.token)
                self.stored.append(name)
                if crash == "after publishing":
                    return
                checkpoint.commit(batch)


@pytest.fixture
def job(tmp_path):
    return Job(tmp_path / "state")


def test_each_file_is_stored_once_through_crashes(job, monkeypatch):
    monkeypatch.setattr(module, "COMPACT_EVERY", 4)
    rng, names = random.Random(1), "abcdefghijklmnopqrst"
    for _ in range(20):
        job.run(rng.sample(names, 3), rng.choice([None, "before publishing", "after publishing"]))
    job.run(names)
    assert sorted(job.stored) == list(names)
    assert [path.name for path in job.root.glob("ingest/*.json")] == ["state.json"]


def test_other_files_in_the_checkpoint_are_kept(job, monkeypatch):
    monkeypatch.setattr(module, "COMPACT_EVERY", 2)
    others = ["0.csv", "0.json.bak", "1-copy.json", "rows-of-today.csv", "upload.tmp"]
    job.run("a")
    write(job.root / "ingest", dict.fromkeys(others, ""))
    job.run("abcd")
    assert {path.name for path in job.root.glob("ingest/*")} == {"lock", "state.json", *others}


def test_a_restored_checkpoint_is_refused(job, tmp_path):
    job.run("a")
    job.run("ac", "before publishing")
    backup = shutil.copytree(job.root, tmp_path / "backup")
    job.run("ab")
    job.root = backup
    with pytest.raises(JobError, match="checkpoint was restored"):
        job.run("abc")


def test_a_checkpoint_serves_one_stream_sink_and_run(job):
    job.run("a")
    with pytest.raises(JobError, match="belongs to the stream s"):
        job.run("a", stream="t")
    with pytest.raises(JobError, match="no longer exists"):
        job.run("a", streams="")
    with pytest.raises(JobError, match="belongs to the sink job"):
        job.run("a", sink="other")
    with pytest.raises(JobError, match="another namespace"):
        Job(job.root).run("a")
    with module.Checkpoint(str(job.root), job.markers.get).locked(), pytest.raises(JobError, match="another ingest"):
        job.run("a")
    (job.root / "ingest/state.json").unlink()
    with pytest.raises(JobError, match="damaged"):
        job.run("a")


def test_a_used_sink_is_taken_over_only_on_request(job):
    job.markers["job"] = Marker(0, "backfill")
    with pytest.raises(JobError, match="sinkIdReset"):
        job.run("a")
    job.run("a", reset=True)
    assert (job.stored, job.markers["job"].epoch) == (["a"], 1)


@pytest.mark.parametrize(("published", "stored"), [(0, ["b", "c"]), (1, ["c"])])
def test_a_streaming_checkpoint_is_imported_up_to_its_marker(job, published, stored):
    entries = [json.dumps({"path": f"file:///{name}", "timestamp": 1, "batchId": at}) for at, name in enumerate("ab")]
    write(job.root, {"metadata": '{"id":"q"}', "commits/0": "v1", "sources/0/1.compact": "\n".join(["v1", *entries])})
    write(job.root, {f"offsets/{at}": "v1\n{}\n" + json.dumps({"logOffset": at}) for at in (0, 1)})
    job.markers["q"] = Marker(2, "run", query="q")
    with pytest.raises(JobError, match="restored"):
        job.run("abc", sink=None)
    job.markers["q"] = Marker(published, "run", query="q")
    job.run("abc", sink=None)
    assert job.stored == stored
