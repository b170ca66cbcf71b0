"""Settings and clients for secured bookies."""

import pytest

import bookkeeper
from bookkeeper.config import ClientConfiguration
from bookkeeper.errors import SecurityError
from tests.support.bookie import METADATA_URI

SASL_PASSWORD = "sasl-s3cret"
DIGEST_MODULE = "org.apache.zookeeper.server.auth.DigestLoginModule required"
DIGEST_JAAS = f"""
Bookie {{ {DIGEST_MODULE} user_bookkeeper="{SASL_PASSWORD}" user_guest="{SASL_PASSWORD}"; }};
BookKeeper {{ {DIGEST_MODULE} username="bookkeeper" password="{SASL_PASSWORD}"; }};
Auditor {{ {DIGEST_MODULE} username="bookkeeper" password="{SASL_PASSWORD}"; }};
WrongPassword {{ {DIGEST_MODULE} username="bookkeeper" password="wrong-s3cret"; }};
UnknownUser {{ {DIGEST_MODULE} username="bookkeeper2" password="{SASL_PASSWORD}"; }};
Guest {{ {DIGEST_MODULE} username="guest" password="{SASL_PASSWORD}"; }};
"""
SASL_BOOKIE = {"bookieAuthProviderFactoryClass": "org.apache.bookkeeper.sasl.SASLBookieAuthProviderFactory"}
ROLES = {"bookieAuthProviderFactoryClass": "org.apache.bookkeeper.tls.BookieAuthZFactory", "authorizedRoles": "app,ops"}
PATIENT = {"readTimeout": 60, "getBookieInfoTimeoutSecs": 60, "clientConnectTimeoutMillis": 60_000}
ONE_BOOKIE = {"ensemble_size": 1, "write_quorum": 1, "ack_quorum": 1}


def sasl_client(directory, jaas=DIGEST_JAAS):
    """Write the JAAS file and return a client's settings. A bookie adds `SASL_BOOKIE`."""
    (directory / "jaas.conf").write_text(jaas)
    return {
        "clientAuthProviderFactoryClass": "org.apache.bookkeeper.sasl.SASLClientProviderFactory",
        "saslJaasConfigFile": str(directory / "jaas.conf"),
    }


def client_of(bookie, settings):
    config = ClientConfiguration.from_mapping(PATIENT | settings)
    return bookkeeper.connect(METADATA_URI, config=config, runtime=bookie.service.runtime)


async def round_trip(bookie, settings, payloads=(b"small", bytes(range(256)) * 1500)):
    """Write, recover and read a ledger with a new client; return its id."""
    async with client_of(bookie, settings) as client:
        writer = await client.create_ledger(**ONE_BOOKIE)
        await writer.append_many(payloads)
        async with await client.open_ledger(writer.id, recover=True) as reader:
            assert [entry.data for entry in await reader.read(0, len(payloads) - 1)] == list(payloads)
        await writer.close()
    return writer.id


async def assert_refused(bookie, settings, cause):
    async with client_of(bookie, settings) as client:
        with pytest.raises(SecurityError, match=cause):
            await client.check_bookie(bookie.bookie_id)
