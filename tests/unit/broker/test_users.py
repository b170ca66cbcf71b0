"""SCRAM credentials in the metadata store (spec broker §8.1)."""

import asyncio
import hashlib

import pytest
from kafka.net.sasl.scram import ScramClient

from bookkeeper.broker.access.sasl import Authentication
from bookkeeper.broker.errors import Code, KafkaError
from bookkeeper.errors import StreamMetadataError
from bookkeeper.topics.acls import Acl, Operation, ResourceType
from bookkeeper.topics.credentials import HASHES, Credentials

from .rig import simulated

SHA_256, SHA_512 = HASHES
SUPER = {"super.users": "User:ANONYMOUS"}


async def start(k, name="k1", **settings):
    listeners = {"listeners": f"PLAINTEXT://{name}:9092,SASL_PLAINTEXT://{name}:9093"}
    k.brokers.settings |= listeners | settings
    await k.brokers.start(name)


def upsertion(name, password="secret", mechanism=SHA_256, iterations=4096, **fields):
    salted = hashlib.pbkdf2_hmac(HASHES[mechanism], password.encode(), b"salt", iterations)
    code = 1 if mechanism == SHA_256 else 2
    return {
        "name": name,
        "mechanism": code,
        "iterations": iterations,
        "salt": b"salt",
        "salted_password": salted,
    } | fields


async def alter(k, *upsertions, delete=()):
    deletions = [{"name": name, "mechanism": 1} for name in delete]
    response = await k.call("AlterUserScramCredentials", upsertions=upsertions, deletions=deletions)
    return {each["user"]: Code(each["error_code"]) for each in response["results"]}


async def describe(k, *names):
    response = await k.call("DescribeUserScramCredentials", users=[{"name": name} for name in names] or None)
    return {
        each["user"]: each["error_code"] or [tuple(info.values()) for info in each["credential_infos"]]
        for each in response["results"]
    }


def logs_in(k, name, password="secret", mechanism=SHA_256, broker="k1"):
    server = Authentication(mechanism, k.brokers.running[broker].service.users, "nonce")
    try:
        if mechanism == "PLAIN":
            server.step(f"\0{name}\0{password}".encode())
        else:
            client = ScramClient(name, password, mechanism)
            client.process_server_first_message(server.step(client.first_message()))
            client.process_server_final_message(server.step(client.final_message()))
    except KafkaError as error:
        assert "invalid user name or password" in str(error)  # noqa: PT017
    return server.user == name


@simulated(brokers=0)
async def test_a_revocation_that_a_restore_could_undo_applies_and_fails_until_it_has_a_receipt(k):
    async def delete_acls():
        anything = dict.fromkeys(("resource_type_filter", "pattern_type_filter", "operation", "permission_type"), 1)
        names = dict.fromkeys(("resource_name_filter", "principal_filter", "host_filter"))
        (result,) = (await k.call("DeleteAcls", filters=[anything | names]))["filter_results"]
        return result["error_code"]

    await start(k, **SUPER, **{"authorizer.class.name": "StandardAuthorizer"})
    assert await alter(k, upsertion("a")) == {"a": 0}
    await k.ns.acls.add([Acl("User:a", Operation.READ, ResourceType.TOPIC, "t")])
    for name in k.sim.cluster.names:
        k.sim.cluster.machine(name).power_off()
    for _ in range(2):  # clients retry this error, and then find nothing to change
        assert await alter(k, delete=["a"]) == {"a": Code.REQUEST_TIMED_OUT}
        assert await delete_acls() == Code.REQUEST_TIMED_OUT
    assert not logs_in(k, "a")
    assert not await k.ns.acls.list()
    for name in k.sim.cluster.names:
        assert await k.sim.cluster.start_bookie(name)
    await asyncio.sleep(30)
    assert await alter(k, delete=["a"]) == {"a": Code.RESOURCE_NOT_FOUND}
    assert await delete_acls() == 0


@simulated(brokers=0)
async def test_changes_reach_every_broker_and_survive_a_restart(k):
    for name in "k1", "k2":
        await start(k, name, **SUPER)
    assert await alter(k, upsertion("a"), upsertion("b", mechanism=SHA_512, iterations=5000)) == {"a": 0, "b": 0}
    assert logs_in(k, "a")
    await asyncio.sleep(1)
    assert [logs_in(k, "b", mechanism=each, broker="k2") for each in (SHA_256, SHA_512, "PLAIN")] == [False, True, True]
    for mechanism in SHA_512, "PLAIN":
        assert not any(logs_in(k, name, password, mechanism) for name, password in [("b", "x"), ("b", ""), ("c", "")])
    assert await describe(k) == {"a": [(1, 4096)], "b": [(2, 5000)]}

    k.sim.cluster.expire_session("k2")
    assert await alter(k, upsertion("b", "new", SHA_512), delete=["a"]) == {"a": 0, "b": 0}
    await asyncio.sleep(10)
    for _ in range(2):
        assert not logs_in(k, "a", broker="k2")
        assert [logs_in(k, "b", each, SHA_512, "k2") for each in ("secret", "new")] == [False, True]
        k.brokers.kill("k2")
        k.sim.cluster.expire_session("k2")
        await start(k, "k2")


@simulated(brokers=0)
async def test_each_user_of_a_request_succeeds_or_fails_on_its_own(k):
    await start(k, **SUPER)
    await alter(k, upsertion("both"))
    unacceptable = [upsertion(""), upsertion("x" * 1001), upsertion("few", iterations=4095)]
    unacceptable += [
        upsertion("many", iterations=16_385),
        upsertion("s", salt=b""),
        upsertion("p", salted_password=b""),
    ]
    others = upsertion("twice"), upsertion("twice", mechanism=SHA_512), upsertion("both", "new"), upsertion("good")
    assert await alter(k, *unacceptable, *others, upsertion("m") | {"mechanism": 3}, delete=["both", "missing"]) == {
        **{each["name"]: Code.UNACCEPTABLE_CREDENTIAL for each in unacceptable},
        **dict.fromkeys(["twice", "both"], Code.DUPLICATE_RESOURCE),
        "m": Code.UNSUPPORTED_SASL_MECHANISM,
        "missing": Code.RESOURCE_NOT_FOUND,
        "good": Code.NONE,
    }
    many = [others[0] | {"name": f"{number:01000}"} for number in range(700)]
    assert set((await alter(k, *many)).values()) == {Code.POLICY_VIOLATION}
    assert (list(await describe(k)), logs_in(k, "both")) == (["both", "good"], True)
    assert await describe(k, "good", "both", "both", "few") == {
        "good": [(1, 4096)],
        "both": Code.DUPLICATE_RESOURCE,
        "few": Code.RESOURCE_NOT_FOUND,
    }


@simulated(brokers=0)
async def test_concurrent_changes_at_two_brokers_are_all_stored(k):
    for name in "k1", "k2":
        await start(k, name, **SUPER)
    requests = [(k.brokers.address(f"k{1 + at % 2}"), [upsertion(name)]) for at, name in enumerate("abcdef")]
    await asyncio.gather(*(k.client.call(to, "AlterUserScramCredentials", upsertions=each) for to, each in requests))
    assert list(await describe(k)) == list("abcdef")


@pytest.mark.parametrize("settings", [{}, {"super.users": "User:admin"}])
@simulated(brokers=0)
async def test_without_acls_only_super_users_change_credentials(k, settings):
    await start(k, **settings)
    assert await alter(k, upsertion("a"), delete=["b"]) == dict.fromkeys("ab", Code.CLUSTER_AUTHORIZATION_FAILED)
    assert await describe(k) == await Credentials(k.ns).read() == {}


@simulated(brokers=0)
async def test_the_users_file_takes_precedence(k, tmp_path):
    (file := tmp_path / "users").write_text("a=file")
    await start(k, **SUPER, **{"sasl.users.file": str(file)})
    await alter(k, upsertion("a"), upsertion("b"))
    for mechanism in SHA_256, "PLAIN":
        attempts = ("a", "file"), ("a", "secret"), ("b", "secret")
        assert [logs_in(k, *each, mechanism) for each in attempts] == [True, False, True]
    file.write_text("# migrated")
    assert [logs_in(k, "a", each) for each in ("file", "secret")] == [False, True]


@pytest.mark.parametrize("damaged", [b"\xff{", b"[]", b'{"v": 2}', b'{"v": 1, "rows": [["a", "SCRAM-SHA-256", 4096]]}'])
@simulated(brokers=0)
async def test_an_unreadable_record_admits_no_stored_user_until_it_is_repaired(k, damaged):
    await start(k, **SUPER)
    await alter(k, upsertion("a"))
    tree, store = k.ns.context.tree, Credentials(k.ns)
    intact = (await tree.get(store.path)).data
    await tree.write(store.path, damaged)
    await asyncio.sleep(1)
    assert (logs_in(k, "a"), await alter(k, upsertion("b"))) == (False, {"b": Code.REQUEST_TIMED_OUT})
    with pytest.raises(StreamMetadataError, match="cannot read the users"):
        await store.read()
    await tree.write(store.path, intact)
    await asyncio.sleep(30)
    assert logs_in(k, "a")
