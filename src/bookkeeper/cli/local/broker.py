"""The broker of `localbookie --broker`. It runs in that command's process."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ... import open_namespace
from ...broker import Broker, BrokerConfiguration
from ...processes import tls as local_tls
from ...processes.cluster import LocalCluster
from ...runtime.ports import HOST, free_port, is_free
from ...streams.ledgers import replication_for
from ..session import connect
from ..settings import Sources

NAMESPACE = "/streams"
DEFAULT_PORT = 9092


@asynccontextmanager
async def local_broker(cluster: LocalCluster, port: int | None) -> AsyncIterator[str]:
    """Run a Kafka broker for a local cluster's `/streams` namespace, and yield its `bootstrap.servers=...` setting."""
    if port is None:
        port = DEFAULT_PORT if is_free(DEFAULT_PORT) else free_port()
    values = {"listeners": f"PLAINTEXT://{HOST}:{port}", "group.initial.rebalance.delay.ms": "0"}
    if local_tls.enabled(cluster.directory):
        pem = local_tls.bookie_settings(cluster.directory)
        values |= {
            "listeners": f"SSL://{HOST}:{port}",
            "ssl.keystore.location": pem["tlsKeyStore"],
            "ssl.certificate.location": pem["tlsCertificatePath"],
            "ssl.truststore.location": pem["tlsTrustStore"],
            "ssl.client.auth": "required",
        }
    settings = Sources(cluster.bookies[0].configuration).load(**{**cluster.settings, "metadataServiceUri": cluster.uri})
    replication = replication_for(len(cluster.bookies))
    async with (
        connect(cluster.uri, cluster.runtime, settings.client_settings()) as client,
        open_namespace(NAMESPACE, client=client, create=True, replication=replication) as namespace,
    ):
        if await namespace.acls.list():  # this broker has no settings of its own in which to turn them on
            values["authorizer.class.name"] = "StandardAuthorizer"
        async with Broker(namespace, BrokerConfiguration.from_mapping(values)) as broker:
            yield f"bootstrap.servers={broker.bootstrap_servers}"
