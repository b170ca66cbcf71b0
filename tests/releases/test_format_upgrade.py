"""Release 0.4.0 shares its cluster with this code until `metadata upgrade`, and then fails (spec broker §2.7)."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

import bookkeeper
from bookkeeper.runtime.ports import free_port
from bookkeeper.streams.features import Feature
from bookkeeper.topics.errors import OldBrokerError
from bookkeeper.topics.upgrade import lists_of
from tests.broker.kills import COMMAND, Program

from .operated import command

RELEASE = "54a07ed4"
ACCESS_REMEDY = "upgrade if a newer release wrote them, or delete that record and add them again"

CLIENT = """
import asyncio, json, sys
import bookkeeper
from bookkeeper.spark.writing.partitioning import listed_topic
from bookkeeper.streams.topics import Topics, read_groups
from bookkeeper.streams.topics.acls import Acl, Acls
from bookkeeper.streams.topics.credentials import Credential, Credentials

async def main(uri):
    async with bookkeeper.connect(uri) as bk, bookkeeper.open_namespace("/streams", client=bk, create=True) as ns:
        topics, acls, users = Topics(ns), Acls(ns), Credentials(ns)
        print(flush=True)
        while name := (await asyncio.to_thread(sys.stdin.readline)).strip():
            user = {(name, "SCRAM-SHA-256"): Credential(4096, b"s", b"k", b"l")}
            calls = {
                "create": lambda: topics.create(name, 2, replication_factor=3), "list": topics.list,
                "configure": lambda: topics.configure("a", lambda _: {"retention.ms": "5"}),
                "factors": topics.factors.read, "sink": lambda: listed_topic(ns, "a"),
                "groups": lambda: read_groups(ns),
                "add ACL": lambda: acls.add([Acl("User:u", 3, 2, name)]), "ACLs": acls.read,
                "add user": lambda: users.update(lambda old: asyncio.sleep(0, {**old, **user})), "users": users.read,
            }
            outcomes = {}
            for what, call in calls.items():
                try:
                    await call()
                    outcomes[what] = "done"
                except bookkeeper.errors.BookKeeperError as error:
                    outcomes[what] = str(error).rpartition(": ")[2]
            print(json.dumps(outcomes), flush=True)

asyncio.run(main(sys.argv[1]))
"""


class Release:
    """Runs the programs of `RELEASE` on a cluster that it has created."""

    def __init__(self, directory):
        source = subprocess.check_output(["git", "archive", RELEASE, "src"], cwd=Path(__file__).parents[2])
        subprocess.run(["tar", "x", "-C", directory], input=source, check=True)
        self.prefix = "env", "-u", "PYTHONDONTWRITEBYTECODE", f"PYTHONPATH={directory}/src", "BOOKKEEPER_COMPILED=0"
        self.uri = f"sqlite://{directory}/meta.db"
        self.run("metadata", "init").check_returncode()

    def run(self, *words):
        words = *self.prefix, *COMMAND, *map(str, words), "--uri", self.uri
        return subprocess.run(words, capture_output=True, text=True, timeout=120)


async def stored(uri):
    async with bookkeeper.connect(uri) as bk, bookkeeper.open_namespace("/streams", client=bk) as ns:
        return await ns.context.features.allows(Feature.LISTS_IN_PARTS), [await each.read() for each in lists_of(ns)]


def restored(backup):
    command("metadata", "restore", str(backup), "--uri", uri := f"sqlite://{backup}.db")
    return asyncio.run(stored(uri))


def test_the_release_works_until_the_upgrade_and_then_fails_without_changing_anything(tmp_path):
    old, pipes = Release(tmp_path), {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([*old.prefix, sys.executable, "-c", CLIENT, old.uri], **pipes) as client:

        def outcomes(name):
            print(name, file=client.stdin, flush=True)
            return set(json.loads(client.stdout.readline()).values())

        client.stdout.readline()
        command("topic", "create", "new", "--uri", old.uri)
        assert outcomes("a") == {"done"}
        command("acl", "add", "--principal", "User:n", "--operation", "read", "--topic", "a", "--uri", old.uri)
        assert outcomes("b") == {"done"}
        _, lists = asyncio.run(stored(old.uri))
        old.run("metadata", "backup", tmp_path / "before").check_returncode()
        assert "converted namespace /streams" in command("metadata", "upgrade", "--force", "--uri", old.uri)
        assert outcomes("c") == {"upgrade if a newer release wrote it", ACCESS_REMEDY}
    for words in ("topic", "list"), ("stream", "delete", "a/0", "--force"), ("broker", "--port", free_port()):
        result = old.run(*words)
        assert result.returncode, words
        assert "upgrade if a newer release" in " ".join(result.stderr.split()), words
    assert sorted(lists[0]) == ["a", "b", "new"]
    assert asyncio.run(stored(old.uri)) == (True, lists)

    old.run("metadata", "backup", tmp_path / "after").check_returncode()
    assert "3 topics" in command("metadata", "backup", str(tmp_path / "own"), "--uri", old.uri)
    assert restored(tmp_path / "before") == (False, lists)
    assert restored(tmp_path / "after") == restored(tmp_path / "own") == (True, lists)


async def test_the_upgrade_is_refused_while_a_broker_of_the_release_runs(tmp_path):
    old = await asyncio.to_thread(Release, tmp_path)
    words = "broker", "--uri", old.uri, "--port", (port := free_port())
    broker = Program(tmp_path / "broker.log", *old.prefix, *COMMAND, *words, ready="bootstrap.")
    async with bookkeeper.connect_admin(old.uri) as admin:
        try:
            await broker.start()
            with pytest.raises(OldBrokerError, match=f"upgrade or stop .*:{port}"):
                await admin.cluster.upgrade()
            await broker.stop()
        finally:
            await broker.kill()
        assert not (await stored(old.uri))[0]
        assert await admin.cluster.upgrade() == ("/streams",)
        assert await admin.cluster.upgrade() == ()
