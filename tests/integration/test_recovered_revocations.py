"""A revoked profile stays shut out after the cluster is recovered from a backup."""

import re
import shutil

import pytest

from tests.chaos.process import until
from tests.integration.test_roles import visitor_of
from tests.integration.test_secure_cluster import profile
from tests.support import requests
from tests.support.joined import joined_cluster

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1500)]


async def serves(cluster, machine, name):
    """Return whether the machine's bookie, gateway and status address each admit a profile."""
    visitor, info = visitor_of(cluster, name), requests.bookie_requests(0, bytes(20))[0]["info v3"]
    return [
        await requests.bookie_allows(visitor, machine.host, machine.bookie_port, info),
        await visitor.etcd(machine.host, cluster.etcd_port + 2),
        await visitor.http("127.0.0.1", machine.status_port, ["/metrics"]),
    ]


async def create_profiles(cluster):
    for name in "kept", "left":
        await profile(cluster, "create", name, "--role", "full")
    shutil.copy(cluster.root / "left.profile", cluster.root / "left-earlier.profile")
    await profile(cluster, "create", "left", "--replace")


async def start_without_admitting(cluster, machine):
    async def has_caught_up():
        is_serving = all(await serves(cluster, machine, "kept"))
        for name in "left", "left-earlier":
            assert not any(await serves(cluster, machine, name))
        return is_serving

    machine.start()
    await until(has_caught_up, f"{machine.host} to admit profiles", interval=0.5)
    await machine.ready()


async def test_a_revocation_survives_a_recovery(tmp_path):
    async with joined_cluster(tmp_path, 1) as cluster:
        (first,) = cluster.machines
        await cluster.run("metadata", "backup", "early.backup", "--conf", first.conf)
        await create_profiles(cluster)
        await profile(cluster, "revoke", "left")
        await cluster.run("metadata", "backup", "late.backup", "--conf", "kept.profile")
        for backup in "early.backup", "late.backup":  # only the machine's copy has the revocation, then only the backup
            await cluster.stop()
            if backup == "late.backup":
                (first.directory / "profiles.json").unlink()
            options = "--dir", first.directory, "--backups-only", "--backup", backup
            await cluster.command("recover", "--force", *options)
            await start_without_admitting(cluster, first)
            listed = (await profile(cluster, "list")).stdout
            assert re.findall(r"(\w+) +native +(\w+)", listed) == [("kept", "valid"), ("left", "revoked")]
