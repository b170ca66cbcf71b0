"""Verifies the certificate at each address that a broker advertises, as a client with a Kafka profile does."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Iterable

from ...config import ClientConfiguration
from ...security.settings import ClientSecurity
from ...security.tls import describe
from ...streams.topics.members import Endpoint, Node
from ..findings import Finding, Severity

PROBE_SECONDS = 5.0

UNKNOWN_ISSUER = {2, 18, 19, 20, 21}
"""OpenSSL's codes for a chain that leads to no trusted CA. A broker with its own key store may be meant to have one."""


async def certificate_findings(config: ClientConfiguration, brokers: Iterable[Node]) -> list[Finding]:
    """Check nothing unless the settings have one CA for the whole cluster."""
    if not (config.certsDir or config.profileFile) or (tls := ClientSecurity(config).tls) is None:
        return []
    context = tls.current()
    context.check_hostname = True
    endpoints = [at for node in brokers for name, at in node.endpoints.items() if name in (node.tls or ())]
    return [*filter(None, await asyncio.gather(*(_verify(context, each) for each in endpoints)))]


async def _verify(context: ssl.SSLContext, endpoint: Endpoint) -> Finding | None:
    try:
        async with asyncio.timeout(PROBE_SECONDS):
            _, writer = await asyncio.open_connection(*endpoint, ssl=context)
            try:
                writer.close()
                await writer.wait_closed()  # or the broker may log a failed handshake
            except BaseException:
                writer.transport.abort()
                raise
    except ssl.SSLCertVerificationError as error:
        return Finding(
            "broker-certificate",
            Severity.NOTE if error.verify_code in UNKNOWN_ISSUER else Severity.WARNING,
            f"clients that trust the cluster's CA reject the broker at {endpoint}: {describe(error)}",
            "check that this address leads to that broker. A node with a join file certifies every advertised name "
            "when it starts, unless it runs release 0.5.0 or has its own broker.ssl.keystore.location",
        )
    except OSError:  # `serving` reports a broker that cannot be reached
        pass
    return None
