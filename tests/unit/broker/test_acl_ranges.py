"""ACLs whose host is an address range (spec broker §8)."""

import asyncio
import json
import zlib

import pytest

from bookkeeper.broker.access.authorizer import TOPIC, Access, AclIndex
from bookkeeper.broker.errors import Code
from bookkeeper.topics.acls import AclFilter, AclList, Acls, InvalidAclError, Operation, read_stored

from .rig import simulated
from .test_acls import ME, ON, acl, creation

MALFORMED = "10.0.0.0/33", "10.0.0/8", "10.0.0.256/8", "10.0.0.0/", "10.0.0.0/255.0.0.0", "10.0.0.0/008", " 10.0.0.0/8"
MALFORMED += "::1/129", "[::1/64", "::ffff:10.0.0.0/104", "name/8", "/"


async def store_as_release_0_3_0(namespace, *acls):
    await namespace.context.tree.make(path := Acls(namespace).path)
    await namespace.context.tree.write(path, json.dumps({"v": 1, "acls": {ME: [each[1:] for each in acls]}}).encode())


async def format_version(k):
    """Return the highest version among the records of the ACLs."""
    _, contents = await AclList(k.ns).load()
    return max(json.loads(zlib.decompress(part))["v"] for part in contents.parts.values())


async def create(k, *acls):
    response = await k.call("CreateAcls", creations=[*map(creation, acls)])
    return [each["error_code"] for each in response["results"]]


async def readable(k, host, *topics):
    await asyncio.sleep(0.5)
    access = Access(k.brokers.running["k1"].authorizer, "ANONYMOUS", host)
    return [name for name in topics if access.allows(Operation.READ, TOPIC, name)]


@pytest.mark.parametrize(
    ("host", "inside", "outside"),
    [
        ("10.1.0.0/16", "10.1.0.0 10.1.255.255", "10.0.255.255 10.2.0.0 ::10.1.0.1"),
        ("10.1.2.3/16", "10.1.0.0", "10.2.2.3"),
        ("010.001.0.0/08", "10.9.9.9", "8.1.0.0"),
        ("10.1.2.3/32", "10.1.2.3", "10.1.2.2"),
        ("0.0.0.0/0", "0.0.0.0 255.255.255.255", "::1 name"),
        ("2001:DB8:0:0:0:0:0:1/33", "2001:db8:: 2001:db8:7fff::1", "2001:db8:8000::"),
        ("[fe80::1%1]/+64", "fe80::2", "fe81::1"),
        ("::/0", "::1", "10.0.0.1"),
    ],
)
def test_a_range_allows_and_denies_exactly_its_addresses(host, inside, outside):
    allowing = AclIndex([acl("write topic", host=host), acl("write topic", host="192.0.2.0/25", principal="User:x")])
    denying = AclIndex([acl("write topic"), acl("-write topic", host=host, principal="User:*")])
    for address in (*inside.split(), *outside.split()):
        for index, expected in (allowing, inside), (denying, outside):
            may_write = bool(index.operations((ME, address), TOPIC, "t") >> Operation.WRITE & 1)
            assert may_write == index.may_write_some_topic((ME, address)) == (address in expected.split()), address


@simulated(allow_everyone_if_no_acl_found=True, **ON)
async def test_empty_hosts_and_malformed_ranges_are_refused(k):
    valid, invalid = acl("read topic", host="10.0.0.0/8"), [acl("read topic", host=each) for each in ("", *MALFORMED)]
    assert await create(k, valid, *invalid) == [Code.NONE] + [Code.INVALID_REQUEST] * len(invalid)
    with pytest.raises(InvalidAclError, match="not an address range"):
        await Acls(k.ns).add(invalid[1:])
    assert await Acls(k.ns).read() == {valid}
    assert await readable(k, "::ffff:10.0.0.1", "t") == ["t"]


@pytest.mark.parametrize("open_by_default", [False, True])
def test_an_upgrade_grants_nothing_until_a_range_is_added_again(open_by_default):
    @simulated(allow_everyone_if_no_acl_found=open_by_default, **ON)
    async def run(k):
        allow, other = (acl(f"read topic {name}", host="10.0.0.0/8") for name in "ab")
        denials = acl("-read topic c", host="10.0.0.0/8"), acl("-read topic d", host="10.0.0.0/33")
        plain = acl("read topic c"), acl("read topic d"), acl("read topic a", host="")
        await store_as_release_0_3_0(k.ns, allow, other, *denials, *plain)
        await Acls(k.ns).add([acl("read topic e")])
        assert (await readable(k, "10.0.0.1", *"abcde"), await format_version(k)) == (["d", "e"], 1)
        assert (await read_stored(Acls(k.ns))).inert == {allow, other, denials[1]}

        await Acls(k.ns).add([allow])
        assert (await readable(k, "10.0.0.1", *"abcde"), await format_version(k)) == (["a", "d", "e"], 2)
        await k.restart()
        assert await readable(k, "10.0.0.1", *"abcde") == ["a", "d", "e"]
        assert (await read_stored(Acls(k.ns))).unconfirmed == {other, *denials}

        await Acls(k.ns).remove([AclFilter(resource_name="a", host=allow.host)])
        assert (await readable(k, "10.0.0.1", *"abcde"), await format_version(k)) == (["d", "e"], 1)

    run()
