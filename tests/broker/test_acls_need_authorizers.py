"""No ACL is added while a broker runs that could not enforce it."""

import asyncio

import confluent_kafka as ck
import pytest
from confluent_kafka import admin

import bookkeeper
from bookkeeper.broker import Broker, BrokerConfiguration
from bookkeeper.testing import EmbeddedCluster

from .test_acls import ON, acl, listed

ADD = "add --principal User:a --operation Read --topic t"


def add_through(servers):
    resource = admin.ResourceType.TOPIC, "t", admin.ResourcePatternType.LITERAL
    binding = admin.AclBinding(*resource, "User:a", "*", admin.AclOperation.READ, admin.AclPermissionType.ALLOW)
    client = admin.AdminClient({"bootstrap.servers": servers})
    client.create_acls([binding])[binding].result()


async def test_the_command_and_kafkas_api_name_the_broker_that_lacks_an_authorizer():
    values = ON | {"listeners": "PLAINTEXT://127.0.0.1:0", "super.users": "User:ANONYMOUS"}
    with EmbeddedCluster(1) as cluster:
        async with (
            bookkeeper.connect(cluster.uri) as client,
            bookkeeper.open_namespace("/streams", client=client, create=True) as namespace,
            Broker(namespace, BrokerConfiguration.from_mapping(values)) as enforcing,
        ):
            lacking = cluster.add_broker()
            assert f"{lacking} have no authorizer" in await asyncio.to_thread(acl, cluster, ADD, 2)
            with pytest.raises(ck.KafkaException, match=f"SECURITY_DISABLED.*{lacking} have no authorizer"):
                await asyncio.to_thread(add_through, enforcing.bootstrap_servers)
            assert not await namespace.acls.list()
            cluster.stop_broker(lacking)
            await asyncio.to_thread(acl, cluster, ADD)
            assert len(await asyncio.to_thread(listed, cluster)) == 1
