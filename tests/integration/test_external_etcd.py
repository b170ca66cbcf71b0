"""An operator's own etcd, with the flags of the shipped unit and the steps of the manual."""

import asyncio
import json
import os
import re
import subprocess
from functools import partial

import pytest

import bookkeeper
from bookkeeper import ClientConfiguration
from bookkeeper.errors import ConfigurationError
from bookkeeper.security.certificates import Authority, write_private
from tests.deploy.manual import block
from tests.support.etcd import Etcd
from tests.support.references import ROOT
from tests.support.waiting import until
from tests.unit.metadata.test_etcd import opened

from .test_etcd_members import reported, uri_of

pytestmark = pytest.mark.slow

UNIT = (ROOT / "deploy" / "bookkeeper-etcd.service").read_text().replace("\\\n", " ")


def issue(directory, authority, name, days=365):
    identity = authority.issue(name, days=days)
    directory.mkdir(parents=True, exist_ok=True)
    write_private(directory / "tls.key", identity.key)
    write_private(directory / "tls.crt", identity.chain)
    if not (directory / "ca.crt").exists():
        write_private(directory / "ca.crt", authority.certificate)
    return {"certsDir": str(directory)}


class Member(Etcd):
    """Runs the unit's command on loopback."""

    def __init__(self, directory, authority, days=365):
        super().__init__(directory)
        self.certs, self.scheme, self.peers = directory / "certs", "https", [self]
        issue(self.certs, authority, "root", days)

    @property
    def peer_url(self):
        return super().peer_url.replace("http", self.scheme)

    def command(self):
        line = re.search("^ExecStart=etcd (.*)", UNIT, re.M)[1]
        ours = {
            "${HOST}": self.directory.name,
            "${PEERS}": ",".join(f"{each.directory.name}={each.peer_url}" for each in self.peers),
            "${STATE}": "new",
            "/var/lib/bookkeeper-etcd": f"{self.directory}/data",
            "/etc/bookkeeper/etcd": str(self.certs),
        }
        urls = {"2379": f"https://{self.address}", "2380": self.peer_url}
        line = re.sub(r"https://\S+:(2379|2380)", lambda found: urls[found[1]], line)
        return [super().command()[0], *re.sub("|".join(map(re.escape, ours)), lambda it: ours[it[0]], line).split()]

    async def shell(self, script):
        """Run commands after the manual's setup of etcdctl, and return their output if they succeed."""
        ours = {"$HOST:2379": self.address, "/etc/bookkeeper/etcd": str(self.certs)}
        script = block("deployments/etcd.md", "ETCDCTL_ENDPOINTS", ours) + script
        environ = os.environ | {"ETCDCTL_COMMAND_TIMEOUT": "30s", "ETCDCTL_DIAL_TIMEOUT": "30s"}
        done = await asyncio.to_thread(subprocess.run, ["sh", "-ec", script], env=environ, stdout=subprocess.PIPE)
        return not done.returncode and done.stdout.decode()

    async def leaks(self):
        """Return whether the peer port lists the metadata to a client without credentials."""
        words = ["etcdctl", f"--endpoints=127.0.0.1:{self.port + 1}", "get", "--prefix", "--keys-only", "/ledgers"]
        return b"/ledgers" in (await asyncio.to_thread(subprocess.run, words, capture_output=True)).stdout

    async def restart(self):
        await self.stop()
        await self.start()


async def initialise(uri, settings):
    async with opened(uri, **ClientConfiguration(**settings).model_dump()) as driver:
        await driver.admin.init_new_cluster()


async def connects(uri, settings):
    try:
        async with opened(uri, **ClientConfiguration(**settings).model_dump()) as driver:
            return bool(await driver.admin.instance_id())
    except ConfigurationError:
        return False


async def test_a_certificate_near_expiry_is_reported_until_it_is_renewed(tmp_path):
    settings = issue(tmp_path / "client", authority := Authority(), "bookkeeper")
    async with Member(tmp_path / "host1", authority, days=1) as member:
        await initialise(member.uri, settings)
        async with bookkeeper.connect(member.uri, config=ClientConfiguration(**settings)) as client:
            await reported(client, "etcd-certificate-expiry", naming=member.address)
            issue(member.certs, authority, "root")
            await reported(client)


async def test_the_manuals_steps_admit_only_the_named_user(tmp_path):
    settings = issue(tmp_path / "client", authority := Authority(), "bookkeeper")
    async with Member(tmp_path / "host1", authority) as member:
        assert await member.shell(block("deployments/etcd.md", "auth enable"))
        await initialise(member.uri, settings)
        assert await connects(member.uri, settings)
        assert not await connects(member.uri, issue(tmp_path / "other", authority, "other"))
        assert "bookkeeper" in await member.shell("etcdctl user list")


async def test_a_new_ca_works_after_the_manuals_restart(tmp_path):
    old, new = Authority(), Authority()
    async with Member(tmp_path / "host1", old) as member:
        await initialise(member.uri, settings := issue(tmp_path / "client", old, "bookkeeper"))
        for directory in (member.certs, tmp_path / "client"):
            write_private(directory / "ca.crt", old.certificate + new.certificate)
        await member.restart()
        assert await connects(member.uri, settings)  # a starting etcd exits if its key and certificate do not match
        issue(member.certs, new, "root")
        assert await connects(member.uri, issue(tmp_path / "client", new, "bookkeeper"))


@pytest.mark.long
async def test_plaintext_peers_are_reported_until_the_advice_is_followed(tmp_path):
    settings = issue(tmp_path / "client", authority := Authority(), "bookkeeper")
    members = [Member(tmp_path / f"host{number}", authority) for number in (1, 2, 3)]
    for member in members:
        member.scheme, member.peers = "http", members
    try:
        await asyncio.gather(*(member.start() for member in members))
        await initialise(uri_of(members), settings)
        listed = json.loads(await members[0].shell("etcdctl member list -w json"))["members"]
        async with bookkeeper.connect(uri_of(members), config=ClientConfiguration(**settings)) as client:
            for member in members:
                await reported(client, "etcd-plaintext-peers", naming=member.peer_url)
                (id_,) = (each["ID"] for each in listed if each["peerURLs"] == [member.peer_url])
                member.scheme = "https"
                update = partial(member.shell, f"etcdctl member update {id_:x} --peer-urls={member.peer_url}")
                await until(update, "the peer URL is changed", pause=0.5)
                await member.restart()
            await reported(client)
        assert not await members[0].leaks()
    finally:
        await asyncio.gather(*(member.kill() for member in members))
