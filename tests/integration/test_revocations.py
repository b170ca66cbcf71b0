"""On a secure cluster, a holder of the role `write` cannot make a restore undo a revocation."""

import asyncio
import json

import pytest
from confluent_kafka.admin import (
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
    ScramMechanism,
    UserScramCredentialDeletion,
)

import bookkeeper
from bookkeeper.metadata.cluster_state.access_copies import AccessCopyRecords
from bookkeeper.metadata.cluster_state.roll_forward import ACCESS, RollForwardRecords
from bookkeeper.metadata.stores.records.store import RoleRefused
from bookkeeper.streams.catalog.receipts import RECEIPT_KEY
from bookkeeper.streams.formats.label import Action, Decision
from tests.chaos.process import until
from tests.support.joined import joined_cluster

from .test_secure_cluster import profile

pytestmark = pytest.mark.slow

ALONE = "--set", "allowTooFewMachines=true"


async def revoke_through_kafka(settings):
    admin = AdminClient(settings)
    anything = ResourceType.ANY, None, ResourcePatternType.ANY
    acls = AclBindingFilter(*anything, "User:kafka", None, AclOperation.ANY, AclPermissionType.ANY)
    (removal,) = admin.delete_acls([acls]).values()
    assert await asyncio.to_thread(removal.result)
    for mechanism in ScramMechanism.SCRAM_SHA_256, ScramMechanism.SCRAM_SHA_512:
        (deletion,) = admin.alter_user_scram_credentials([UserScramCredentialDeletion("kafka", mechanism)]).values()
        await asyncio.to_thread(deletion.result)


async def attack(writer, acls):
    """Delete all receipts, and forge one that grants the ACLs again."""
    driver = writer.client.context.driver
    async for ledger_id in writer.client.list_ledgers():
        found = await driver.ledgers.read(ledger_id)
        if RECEIPT_KEY in found.value.custom_metadata:
            await driver.ledgers.remove(ledger_id, found.version)
    forged = Decision(Action.ACLS, rows=[([*acl], True) for acl in acls], stamp=1 << 40)
    assert await writer.context.decisions.store(forged)
    with pytest.raises(RoleRefused):
        await driver.tree.write(AccessCopyRecords(driver.tree, await driver.cluster_directory()).path, b"")


@pytest.mark.parametrize("machines", [1, pytest.param(3, marks=pytest.mark.long)])
async def test_revocations_survive_a_writer_and_the_restore_of_an_older_backup(tmp_path, machines):
    async with joined_cluster(tmp_path, machines, "--broker", *(ALONE if machines == 1 else ())) as cluster:
        first = cluster.machines[0]
        own = "--conf", first.conf
        for role in "full", "write", "read":
            await profile(cluster, "create", role, "--role", role)
        for name in "admin", "leaked":
            await profile(cluster, "create", name, "--kafka", "--read", "orders")
        settings = json.loads((tmp_path / "admin.librdkafka.json").read_text())
        admin = f"User:{settings['sasl.username']}"
        await cluster.run("acl", "add", "--principal", admin, "--operation", "all", "--cluster", *own)
        for name in "kafka", "command":
            await cluster.run("acl", "add", "--principal", f"User:{name}", "--operation", "read", "--topic", "t", *own)
        async with bookkeeper.open_namespace("/streams", profile=tmp_path / "full.profile") as full:
            for name in "kafka", "command", "api":
                await full.users.set_password(name, b"secret")
            granted = await full.acls.list()
            await cluster.run("metadata", "backup", "old.backup", *own)

            await full.users.delete("api")
            await cluster.run("user", "delete", "command", "--force", *own)
            await cluster.run("acl", "remove", "--principal", "User:command", "--force", *own)
            await cluster.run(
                "acl", "add", "--principal", "User:*", "--operation", "all", "--group", "g", "--deny", *own
            )
            await profile(cluster, "revoke", "leaked")
            await revoke_through_kafka(settings)
            expected = await full.acls.list(), await full.users.list()
            assert {each.user for each in expected[1]} == {settings["sasl.username"]}
        async with bookkeeper.open_namespace("/streams", profile=tmp_path / "write.profile") as writer:
            await attack(writer, granted)
            await writer.create("events")
            await writer.subscriptions("events").commit("job", bookkeeper.Position(1, 0, 0))

        await cluster.stop()
        recover = "cluster", "recover", "--dir", first.directory, "--join", first.join, "--force"
        await cluster.run(*recover, "--backup", "old.backup", "--backups-only")
        await cluster.start(*cluster.machines)

        async def has_rolled_forward():
            return not (await cluster.run("metadata", "roll-forward", *own, check=False)).returncode

        await until(has_rolled_forward, "the cluster to roll forward", interval=1)
        async with bookkeeper.open_namespace("/streams", profile=tmp_path / "full.profile") as full:
            assert (await full.acls.list(), await full.users.list()) == expected
            assert [*await full.subscriptions("events").list()] == ["job"]
        for role in "read", "write":
            async with bookkeeper.connect(profile=tmp_path / f"{role}.profile") as client:
                driver = client.context.driver
                with pytest.raises(RoleRefused, match="credentials"):
                    await RollForwardRecords(driver.tree, await driver.cluster_directory()).get(ACCESS)
