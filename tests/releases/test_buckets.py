"""A stored bucket (see `tiered.py`) serves evicted ledgers and starts a new site. Older clusters can get a bucket."""

import subprocess
from pathlib import Path

import pytest

import bookkeeper.sync
from tests.support.waiting import wait_until

from . import cluster, tiered
from .archives import archives, case, upgrade
from .cluster import COMMAND, ENTRIES, URI
from .operated import command
from .test_stored_clusters import WITHOUT_STREAMS, check_streams

pytestmark = pytest.mark.usefixtures("unpacked")
with_a_bucket = pytest.mark.parametrize("archive", [case(each) for each in archives("tiered")])


def check_data(client):
    for ledger_id in (*range(len(cluster.DIGESTS)), cluster.STRIPED, cluster.OPEN):
        with client.recover_ledger(ledger_id, password=b"s") as reader:
            assert [entry.data for entry in reader] == ENTRIES
    with cluster.open_namespace() as namespace:
        check_streams(namespace)


def check_quota():
    assert str(tiered.QUOTA) in command("quota", "list", "--json", *tiered.IN_NAMESPACE)


def lose_the_site():
    for path in (*Path().glob("meta.db*"), *map(Path, cluster.BOOKIES)):
        path.rename(f"lost-{path}")
    command("tier", "recover", tiered.BUCKET, "site", "--machines", "1", "--force")
    command("metadata", "restore", "site/site.backup", "--uri", URI)


def roll_forward():
    words = [*COMMAND, "metadata", "roll-forward", "--uri", URI]
    wait_until(lambda: subprocess.run(words).returncode == 0, "the site rolls forward", 120)
    command("tier", "flush", "--uri", URI)


@with_a_bucket
def test_the_cluster_reads_and_continues_its_bucket():
    with bookkeeper.sync.connect(URI) as client, tiered.running(client):
        check_data(client)
        command("tier", "flush", "--uri", URI)
        command("tier", "verify", "--uri", URI)
        assert tiered.status()["ownership"] == "owner"
    check_quota()


@with_a_bucket
def test_the_bucket_starts_a_new_site():
    lose_the_site()
    with bookkeeper.sync.connect(URI) as client, tiered.running(client):
        roll_forward()
        check_data(client)
    check_quota()


@pytest.mark.parametrize(
    "archive", [case(each, long=True) for each in archives("cluster") if each.parent.name not in WITHOUT_STREAMS]
)
def test_a_cluster_without_a_bucket_moves_to_a_new_site():
    Path("bucket").mkdir()
    with bookkeeper.sync.connect(URI) as client, tiered.running(client):
        upgrade()
        command("tier", "enable", tiered.BUCKET, "--uri", URI)
        command("tier", "flush", "--uri", URI)
    lose_the_site()
    with bookkeeper.sync.connect(URI) as client, tiered.running(client):
        roll_forward()
        check_data(client)
