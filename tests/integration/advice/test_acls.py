"""The advice for ACLs."""

import bookkeeper
from bookkeeper.topics.acls import Acls, read_stored
from tests.unit.broker.test_acl_ranges import store_as_release_0_3_0
from tests.unit.broker.test_acls import ME, acl

from .operator import follows


@follows("acl-ranges-unconfirmed")
async def test_stored_address_ranges_are_confirmed_or_removed(op):
    await op.add()
    wanted, denial = acl("read topic", host="10.0.0.0/8"), acl("-read topic", host="10.1.0.0/16")
    async with (
        bookkeeper.connect(op.uri) as client,
        bookkeeper.open_namespace("/streams", client=client, create=True) as ns,
    ):
        await store_as_release_0_3_0(ns, wanted, denial, acl("read topic", host="10.0.0.0/33"))
        what = (await op.findings())["acl-ranges-unconfirmed"]["what"]
        assert "'10.0.0.0/8' (matches no client)" in what
        assert "'10.1.0.0/16' (upgraded brokers enforce it)" in what

        advice, values = await op.advice("acl-ranges-unconfirmed"), {"PRINCIPAL": ME, "OPERATION": "Read", "TOPIC": "t"}
        assert "10.0.0.0/33, 10.0.0.0/8 are from release 0.3.0" in (await advice.run("acl list")).stderr
        await advice.run("acl add", RANGE=wanted.host, **values)
        await advice.run("acl remove", "--force", RANGE="10.0.0.0/33", **values)
        await (await op.advice("acl-ranges-unconfirmed")).run("acl add", "--deny", RANGE=denial.host, **values)
        await op.gone("acl-ranges-unconfirmed")
        assert await read_stored(Acls(ns)) == ({wanted, denial}, {wanted, denial})
