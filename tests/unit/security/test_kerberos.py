"""GSSAPI with a real KDC."""

import asyncio

import pytest

from bookkeeper.errors import ConfigurationError
from tests.support.secured import DIGEST_MODULE, SASL_BOOKIE, assert_refused, client_of, round_trip, sasl_client
from tests.support.waiting import until


@pytest.fixture
def settings(kdc, tmp_path):
    kdc.keytab("bookkeeper-short", "-maxlife", "20s", "-maxrenewlife", "1h")
    sections = [
        kdc.jaas_section("Bookie", f"bookkeeper/{kdc.host}"),
        kdc.jaas_section("BookKeeper", "bookkeeper-app"),
        kdc.jaas_section("Guest", "guest"),
        kdc.jaas_section("Short", "bookkeeper-short"),
        kdc.jaas_section("WrongKeytab", "guest").replace("guest@", "bookkeeper-app@"),
        f'Cache {{ x.Krb5LoginModule required useTicketCache=true ticketCache="{tmp_path}/tickets"; }};',
        f"Digest {{ {DIGEST_MODULE} username=bookkeeper password=x; }};",
    ]
    return sasl_client(tmp_path, "\n".join(sections))


async def test_keytabs_and_ticket_caches(start, kdc, settings, pki, tmp_path):
    bookie = await start(settings | SASL_BOOKIE | pki.bookie_settings() | {"tlsRequired": False})
    await asyncio.gather(*(round_trip(bookie, settings, [b"entry"]) for _ in range(3)))
    await round_trip(bookie, settings | pki.client_settings())
    for section, cause in [
        ("Guest", "guest@BOOKKEEPER.TEST.*saslJaasClientAllowedIds"),
        ("WrongKeytab", "Kerberos"),
        ("Cache", "No Kerberos credentials|No credentials"),
        ("Digest", "Kerberos is required"),
    ]:
        await assert_refused(bookie, settings | {"saslJaasClientSectionName": section}, cause)
    await assert_refused(bookie, settings | {"saslServiceName": "other"}, "not found in Kerberos database")
    kdc.run("kinit", "-kt", kdc.keytab("bookkeeper-app"), "-c", f"{tmp_path}/tickets", "bookkeeper-app")
    await round_trip(bookie, settings | {"saslJaasClientSectionName": "Cache"})


async def test_bookie_does_not_start_without_its_key(start, settings):
    with pytest.raises(ConfigurationError, match="principal and keyTab"):
        await start(settings | SASL_BOOKIE | {"saslJaasBookieSectionName": "WrongKeytab"})


@pytest.mark.long
@pytest.mark.parametrize("section", ["Short", "Cache"])
async def test_clients_outlive_their_first_ticket(start, kdc, settings, tmp_path, section):
    bookie = await start(settings | SASL_BOOKIE)
    settings |= {"saslJaasClientSectionName": section}
    kdc.run("kinit", "-r", "1h", "-kt", kdc.keytab("bookkeeper-short"), "-c", f"{tmp_path}/tickets", "bookkeeper-short")
    async with client_of(bookie, settings) as client:
        await client.check_bookie(bookie.bookie_id)
        await asyncio.sleep(22)  # the ticket's lifetime
        bookie.connections()[0].abort()
        await until(lambda: not client.context.bookies.connections)
        assert await client.check_bookie(bookie.bookie_id)
