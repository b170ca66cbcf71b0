"""Client quotas in the metadata store, and Kafka's APIs for them (spec broker §8.2)."""

import asyncio
import math

import pytest

from bookkeeper import ClientQuota, InvalidQuotaError, NotFoundError, TopicLimitError
from bookkeeper.broker.errors import Code
from bookkeeper.topics import quotas
from bookkeeper.topics.quotas import Quota, QuotaKey, QuotaList, Quotas

from .rig import simulated

RATE = "producer_byte_rate"
PRECEDENCE = [
    ("alice", "app", ("alice", "app")),
    ("alice", "*", ("alice", "app")),
    ("alice", None, ("alice", None)),
    ("*", "app", ("alice", "app")),
    ("*", "*", ("alice", "app")),
    ("*", None, ("alice", None)),
    (None, "app", (None, "app")),
    (None, "*", (None, "app")),
]
"""Kafka's order, each with the clients that share the limit."""


@pytest.mark.parametrize("first", range(len(PRECEDENCE)))
def test_the_most_specific_quota_applies(first):
    limits = {QuotaKey(user, client, RATE): rank for rank, (user, client, _) in enumerate(PRECEDENCE) if rank >= first}
    limits[QuotaKey("bob", "app", RATE)] = limits[QuotaKey("alice", "other", RATE)] = 99
    assert Quotas(limits).find(RATE, "alice", "app") == Quota(first, PRECEDENCE[first][2])
    assert Quotas(limits).find("consumer_byte_rate", "alice", "app") is None


def entry(entity, **limits):
    parts = [{"entity_type": kind, "entity_name": name} for kind, name in entity.items()]
    operations = [{"key": key, "value": value or 0, "remove": value is None} for key, value in limits.items()]
    return {"entity": parts, "ops": operations}


async def alter(k, *entries, **fields):
    response = await k.call("AlterClientQuotas", entries=entries, **fields)
    return [Code(each["error_code"]) for each in response["entries"]]


async def describe(k, *components, strict=False):
    fields = [dict(zip(("entity_type", "match_type", "match"), each, strict=True)) for each in components]
    response = await k.call("DescribeClientQuotas", components=fields, strict=strict)
    assert not response["error_code"]
    return [tuple(part["entity_name"] for part in each["entity"]) for each in response["entries"]]


@simulated()
async def test_every_broker_follows_the_quotas_also_after_a_restart(k):
    await k.brokers.start("k1")
    await k.brokers.start("k2")
    await k.ns.quotas.set(user="*", producer_byte_rate=1000, request_percentage=12.5)
    assert await alter(k, entry({"user": "alice"}, producer_byte_rate=5000)) == [Code.NONE]
    await k.brokers.stop("k2")
    await k.brokers.start("k2")
    await asyncio.sleep(1)
    for broker in k.brokers.running.values():
        assert [broker.quotas.current.find(RATE, user, "app").limit for user in ("alice", "bob")] == [5000, 1000]
    assert await k.ns.quotas.list() == [
        ClientQuota("*", None, RATE, 1000),
        ClientQuota("*", None, "request_percentage", 12.5),
        ClientQuota("alice", None, RATE, 5000),
    ]
    await k.ns.quotas.delete(user="*", kind=RATE)
    assert await alter(k, entry({"user": None}, request_percentage=None)) == [Code.NONE]
    await k.ns.quotas.delete(user="alice")
    await asyncio.sleep(1)
    assert not any(broker.quotas.current for broker in k.brokers.running.values())
    with pytest.raises(NotFoundError):
        await k.ns.quotas.delete(user="alice")


@simulated()
async def test_filters_select_defaults_and_names(k):
    await k.brokers.start("k1")
    for user, client_id in ("*", None), ("alice", None), ("alice", "*"), (None, "app"):
        await k.ns.quotas.set(user=user, client_id=client_id, consumer_byte_rate=1)
    assert await describe(k) == [("app",), (None,), ("alice",), ("alice", None)]
    assert await describe(k, strict=True) == await describe(k, ("ip", 2, None)) == []
    assert await describe(k, ("user", 0, "alice")) == [("alice",), ("alice", None)]
    assert await describe(k, ("user", 2, None), strict=True) == [(None,), ("alice",)]
    assert await describe(k, ("user", 1, None)) == [(None,)]
    assert await describe(k, ("user", 0, "*")) == []


@simulated()
async def test_an_invalid_entry_changes_nothing_and_does_not_stop_the_others(k):
    await k.brokers.start("k1")
    invalid = [
        entry({"ip": "10.0.0.1"}, connection_creation_rate=5),
        entry({"user": "a"}, consumer_byte_rate=10, controller_mutation_rate=5),
        entry({"user": "b"}, producer_byte_rate=1.5),
        entry({"user": "c"}, request_percentage=math.nan),
        entry({"user": "*"}, producer_byte_rate=1),
        entry({"user": "twice"}, producer_byte_rate=1),
        entry({"user": "twice"}, producer_byte_rate=2),
        entry({}, producer_byte_rate=1),
    ]
    valid = entry({"client-id": "app"}, producer_byte_rate=7)
    expected = [Code.INVALID_REQUEST] * len(invalid) + [Code.NONE]
    assert await alter(k, *invalid, valid, validate_only=True) == expected
    assert await k.ns.quotas.list() == []
    assert await alter(k, *invalid, valid) == expected
    assert await k.ns.quotas.list() == [ClientQuota(None, "app", RATE, 7)]


@simulated()
async def test_invalid_arguments_and_too_many_quotas_are_refused(k, monkeypatch):
    for arguments in {"user": "a"}, {RATE: 1}, {"user": "", RATE: 1}, {"user": "a", RATE: 0}, {"user": "a", RATE: "1"}:
        with pytest.raises(InvalidQuotaError):
            await k.ns.quotas.set(**arguments)
    with pytest.raises(InvalidQuotaError, match="use 'alice'"):
        await k.ns.quotas.set(user="User:alice", producer_byte_rate=1)
    monkeypatch.setattr(quotas, "MAX_BYTES", 70)
    await k.ns.quotas.set(user="a", producer_byte_rate=1)
    with pytest.raises(TopicLimitError):
        await k.ns.quotas.set(user="b", producer_byte_rate=1)


@simulated()
async def test_the_stored_bytes_are_pinned(k):
    limits = {QuotaKey("a", None, RATE): 1000.0, QuotaKey(None, "*", "request_percentage"): 0.5}
    data = b'{"v":1,"rows":[[null,"*","request_percentage",0.5],["a",null,"producer_byte_rate",1000.0]]}'
    assert (QuotaList(k.ns)._encode(limits), QuotaList(k.ns)._parse(data)) == (data, limits)
