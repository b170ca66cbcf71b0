"""Release 0.7.0 works beside the receipts of decisions, and either release restores its backups (spec streams §5.8)."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import bookkeeper.sync
from bookkeeper.testing import EmbeddedCluster
from tests.support.waiting import wait_until

from .record import PREVIOUS, extract

pytestmark = pytest.mark.slow

CLIENT = """
import asyncio, json, sys
import bookkeeper

async def main(uri, backup, step):
    async with bookkeeper.connect_admin(uri, metadata_only=True) as admin:
        if step == "restore":
            await admin.restore(await admin.plan_restore(backup))
            return None
        if step == "backup":
            await admin.backup(backup)
            return None
        while (plan := await admin.plan_resume_gc()) and not plan.report:
            await asyncio.sleep(0.2)
        if plan:
            await admin.resume_gc(plan)
    found = {}
    async with bookkeeper.connect(uri) as bk, bookkeeper.open_namespace("/streams", client=bk) as ns:
        async for name in ns.list(recursive=True):
            await ns.truncate(name, bookkeeper.EARLIEST)
            async with ns.open_reader(name, tail=False) as reader:
                found[name] = "".join([each.value.decode() async for each in reader])
        assert not (await ns.maintain()).failed
        return found, [each.user for each in await ns.users.list()][:1], (await ns.policy("cut")).retention is not None

print(json.dumps(asyncio.run(main(*sys.argv[1:]))))
"""


@pytest.mark.parametrize(("restores", "rolls"), [("old", "new"), ("new", "old")])
def test_release_0_7_0_restores_beside_the_receipts_of_subscribers_and_the_copy_of_the_users(tmp_path, restores, rolls):
    def run(release, step):
        words = [sys.executable, "-c", CLIENT, cluster.uri, tmp_path / "backup", step]
        return json.loads(subprocess.check_output(words, env=environments[release], timeout=300))

    old = os.environ | {"PYTHONPATH": extract(PREVIOUS, tmp_path), "BOOKKEEPER_COMPILED": "0"}
    environments = {"old": old, "new": None}
    keeper = [sys.executable, "-m", "bookkeeper", "metadata", "backup", tmp_path, "--every", "1d"]
    with EmbeddedCluster(3) as cluster:
        where = f"distributedlog-{cluster.uri}?namespace=/streams"
        with bookkeeper.sync.open_namespace(where, create=True) as ns:
            ns.users.set_password("left", b"secret")
            with ns.open_writer("cut", create=True) as writer:
                _, second = writer.append(b"a"), writer.append(b"b")
            run("old", "backup")
            ns.subscriptions("cut").commit("job", second)
            ns.truncate("cut", second)
            ns.users.delete("left")
            with subprocess.Popen([*keeper, "--uri", cluster.uri], stdout=subprocess.DEVNULL) as process:
                try:
                    wait_until(lambda: any(each.suffix != ".tmp" for each in tmp_path.glob("access-*")), "the copy")
                finally:
                    process.terminate()
        for bookie in cluster.bookies:
            cluster.stop_bookie(bookie)
        for each in Path(cluster.uri.removeprefix("sqlite://")).parent.glob("meta.db*"):
            each.unlink()
        run(restores, "restore")
        for bookie in cluster.bookies:
            cluster.start_bookie(bookie)
        assert run(rolls, "check") == [{"cut": "b"}, [], False]
        with bookkeeper.sync.open_namespace(where) as ns:
            assert [*ns.subscriptions("cut").list()] == (["job"] if rolls == "new" else [])
