"""Verifies the certificate at each address that a broker advertises, as a client with a Kafka profile does."""

from __future__ import annotations

import asyncio

from ... import Namespace
from ...security.settings import ClientSecurity
from ...security.tls import Rejection, rejection
from ...topics.members import Endpoint, read_brokers
from ..findings import Finding, Severity
from .serving import PROBE_SECONDS


async def certificate_findings(namespace: Namespace) -> list[Finding]:
    """Check nothing unless the settings have one CA for the whole cluster. Raises `MetadataError`."""
    config = namespace.client.context.config
    if not (config.certsDir or config.profileFile) or (tls := ClientSecurity(config).tls) is None:
        return []
    tls.current().check_hostname = True
    brokers = (await read_brokers(namespace)).values()
    endpoints = [at for node in brokers for name, at in node.endpoints.items() if name in (node.tls or ())]
    results = await asyncio.gather(*(rejection(tls, *each, PROBE_SECONDS) for each in endpoints))
    return [_rejected(endpoint, result) for endpoint, result in zip(endpoints, results, strict=True) if result]


def _rejected(endpoint: Endpoint, result: Rejection) -> Finding:
    return Finding(
        "broker-certificate",
        Severity.NOTE if result.has_other_ca else Severity.WARNING,  # its own key store may be meant to have one
        f"clients that trust the cluster's CA reject the broker at {endpoint}: {result.reason}",
        "check that this address leads to that broker. A node with a join file certifies every advertised name "
        "when it starts, unless it runs release 0.5.0 or has its own broker.ssl.keystore.location",
    )
