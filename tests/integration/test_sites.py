"""A local cluster is destroyed, and another starts from its bucket."""

import os
from functools import partial

import pytest

import bookkeeper
from tests.chaos.process import until
from tests.support.cli import command
from tests.support.commands import run_command
from tests.support.monitored import ONE_COPY

from .test_tiering import localbookie, read

pytestmark = pytest.mark.slow


async def refusal(directory, *options):
    code, _, err = await run_command(["localbookie", "1", "--dir", directory, *options], os.environ)
    assert code == 2, err
    return " ".join(err.decode().split())


async def has_rolled_forward(uri):
    code, _, _ = await run_command(["metadata", "roll-forward", "--uri", uri], os.environ)
    return code == 0


async def test_the_demo_tears_no_transaction():
    code, out, err = await run_command(["demo-site"], os.environ)
    assert code == 0, out + err
    assert out.decode().splitlines()[-1].endswith("torn = 0")


async def test_a_drill_stays_a_drill_and_a_recovered_site_restarts_with_its_own_data(tmp_path):
    url = (tmp_path / "bucket").as_uri()
    async with localbookie(tmp_path / "old", "--bucket", url) as printed:
        uri = printed["metadataServiceUri"]
        async with bookkeeper.connect(uri) as client, client.create_ledger(**ONE_COPY) as earlier:
            await earlier.append(b"open at the cut")
            await command("tier", "flush", "--uri", uri)
        async with localbookie(tmp_path / "drill", "--from-bucket", url, "--drill", "--broker") as printed:
            assert not printed["bootstrap.servers"].endswith(":9092")
            async with bookkeeper.connect_admin(printed["metadataServiceUri"]) as admin:
                assert "metadata-restored" not in {each.name for each in (await admin.diagnose()).findings}
            assert await read(printed["metadataServiceUri"], earlier.id) == [b"open at the cut"]
    for used in "old", "drill":
        assert "has another cluster already" in await refusal(tmp_path / used, "--from-bucket", url)

    async with localbookie(tmp_path / "new", "--from-bucket", url, "--force") as printed:
        uri = printed["metadataServiceUri"]
        async with bookkeeper.connect(uri) as client, client.create_ledger(**ONE_COPY) as later:
            await later.append(b"at the new site")
    async with localbookie(tmp_path / "new", "--from-bucket", url):
        assert await read(uri, earlier.id) == [b"open at the cut"]
        assert await read(uri, later.id) == [b"at the new site"]
        await command("tier", "flush", "--uri", uri)

    await command("tier", "recover", url, tmp_path / "files", "--machines", "1", "--force")
    own_store = f"sqlite://{tmp_path}/own/meta.db"
    (tmp_path / "own").mkdir()
    await command("metadata", "restore", tmp_path / "files/site.backup", "--uri", own_store)
    async with localbookie(tmp_path / "own"):
        await until(partial(has_rolled_forward, own_store), "the site to roll forward", interval=0.5)
        await command("tier", "flush", "--uri", own_store)
        assert await read(own_store, later.id) == [b"at the new site"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--drill"], "need --from-bucket"),
        (["--from-bucket", "file:///a", "--bucket", "file:///a"], "either --bucket or --from-bucket"),
        (["--from-bucket", "{empty}"], "no cluster has used"),
    ],
)
async def test_a_wrong_start_is_refused(tmp_path, options, message):
    words = [each.format(empty=tmp_path.as_uri()) for each in options]
    assert message in await refusal(tmp_path / "cluster", *words)
