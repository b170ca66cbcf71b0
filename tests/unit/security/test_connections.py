"""Our client against our bookie: who is accepted, and what the others are told."""

from pathlib import Path

import pytest

import bookkeeper
from bookkeeper.config import ClientConfiguration, ServerConfiguration
from bookkeeper.errors import BKError, ConfigurationError, UnauthorizedError
from bookkeeper.security.settings import BookieSecurity
from tests.support.certificates import Pki
from tests.support.secured import (
    DIGEST_JAAS,
    ONE_BOOKIE,
    ROLES,
    SASL_BOOKIE,
    SASL_PASSWORD,
    assert_refused,
    client_of,
    round_trip,
    sasl_client,
)
from tests.support.token_provider import TOKEN_BOOKIE, TOKEN_CLIENT


@pytest.mark.parametrize("version", ["TLSv1.2", "TLSv1.3"])
async def test_mutual_tls_with_roles(start, pki, tmp_path, version):
    """SEC-19."""
    bookie = await start(pki.bookie_settings() | ROLES | {"tlsEnabledProtocols": version})
    good = pki.client_settings(role="ops,other;1:cluster")
    for protocol in ("v2", "v3"):
        await round_trip(bookie, good | {"protocol": protocol})
    other = Pki(tmp_path / "other")
    for settings, cause in [
        (pki.client_settings("old", role="app", expired=True), "our certificate as expired"),
        (other.client_settings(role="app") | {"tlsTrustStore": pki.ca}, "our certificate is not trusted"),
        (good | {"tlsTrustStore": other.ca}, "peer's certificate is not trusted"),
        (good | {"tlsClientAuthentication": False}, "requires a client certificate.*tlsClientAuthentication"),
        (good | {"tlsEnabledProtocols": "TLSv1.2" if version == "TLSv1.3" else "TLSv1.3"}, "no TLS version"),
        (pki.client_settings("second", role="guest,app"), "role 'guest' is not in authorizedRoles"),
        (pki.client_settings("none"), "has no role"),
        ({}, "requires TLS or authentication"),
    ]:
        await assert_refused(bookie, settings, cause)


async def test_a_lost_alert_still_points_to_the_certificate(start, pki, monkeypatch):
    monkeypatch.setattr("bookkeeper.security.transport.TlsTransport._fail", lambda self, _: self._raw.abort())
    bookie = await start(pki.bookie_settings() | ROLES)
    await assert_refused(bookie, pki.client_settings("old", expired=True), "perhaps .* rejected our certificate")
    await assert_refused(bookie, pki.client_settings() | {"tlsClientAuthentication": False}, "perhaps .*tlsKeyStore")


async def test_expired_bookie_certificate(start, pki):
    bookie = await start(pki.bookie_settings(expired=True))
    await assert_refused(bookie, pki.client_settings(), "certificate has expired")


async def test_host_name_is_verified_by_default(start, pki):
    bookie = await start(pki.bookie_settings(hosts=["elsewhere.test"]))
    await assert_refused(bookie, pki.client_settings(), "host name verification failed.*127.0.0.1")
    await round_trip(bookie, pki.client_settings() | {"tlsHostnameVerificationEnabled": False})


@pytest.mark.parametrize("is_mutual", [True, False])
async def test_a_bookie_with_tls_refuses_plaintext_by_default(start, pki, is_mutual):
    bookie = await start(pki.bookie_settings() | {"tlsClientAuthentication": is_mutual})
    await assert_refused(bookie, {}, "requires TLS")
    await round_trip(bookie, pki.client_settings())


async def test_tls_is_optional_if_the_settings_say_so(start, pki):
    bookie = await start(pki.bookie_settings() | {"tlsClientAuthentication": False, "tlsRequired": False})
    await round_trip(bookie, {}, [bytes(200_000)])
    await round_trip(bookie, {"tlsProviderFactoryClass": "TLSContextFactory", "clientTrustStore": pki.ca})


async def test_tls_client_never_falls_back_and_each_operation_names_the_cause(start, pki):
    bookie = await start({})
    closed = await round_trip(bookie, {})
    written, read = bookie.stats.WRITE_BYTES, bookie.stats.READ_BYTES
    async with client_of(bookie, pki.client_settings()) as client:
        writer, reader = await client.create_ledger(**ONE_BOOKIE), await client.open_ledger(closed)
        idle = await client.create_ledger(**ONE_BOOKIE)
        for operation in (
            lambda: reader.read(0, 1),
            lambda: client.open_ledger(writer.id),
            lambda: client.open_ledger(idle.id, recover=True),
            lambda: writer.append(b"confidential"),
        ):
            with pytest.raises(BKError, match="does not offer TLS"):
                await operation()
    assert (written, read) == (bookie.stats.WRITE_BYTES, bookie.stats.READ_BYTES)


@pytest.mark.parametrize("protocol", ["v2", "v3"])
async def test_plaintext_appends_of_any_size_fail_as_unauthorized(start, pki, protocol):
    bookie = await start(pki.bookie_settings() | {"tlsRequired": True})
    for size in (1, 100_000):
        with pytest.raises(UnauthorizedError):
            await round_trip(bookie, {"protocol": protocol}, [bytes(size)])


@pytest.mark.parametrize("tls", [False, True])
async def test_digest_md5(start, pki, tmp_path, tls):
    good = sasl_client(tmp_path) | (pki.client_settings() if tls else {})
    bookie = await start(good | SASL_BOOKIE)
    await round_trip(bookie, good)
    await round_trip(bookie, good | {"clientRole": "system", "saslJaasClientSectionName": "WrongPassword"})
    for section, cause in [
        ("WrongPassword", "wrong password or unknown user 'bookkeeper'"),
        ("UnknownUser", "wrong password or unknown user"),
        ("Guest", "saslJaasClientAllowedIds"),
    ]:
        await assert_refused(bookie, good | {"saslJaasClientSectionName": section}, cause)
    await assert_refused(bookie, good | {"clientAuthProviderFactoryClass": ""}, "authentication")


async def test_a_slow_bookie_is_not_mistaken_for_a_refusal(start, tmp_path, monkeypatch):
    monkeypatch.setattr("bookkeeper.client.wire.handshake.SILENCE_SECONDS", 0)
    settings = sasl_client(tmp_path)
    await round_trip(await start(settings | SASL_BOOKIE), settings)


async def test_sasl_client_works_before_the_bookie_is_secured(start, tmp_path):
    await round_trip(await start({}), sasl_client(tmp_path))


async def test_jaas_file_from_the_environment_is_reloaded(start, tmp_path, monkeypatch):
    settings = sasl_client(tmp_path)
    path = Path(settings.pop("saslJaasConfigFile"))
    monkeypatch.setenv("BOOKIE_EXTRA_OPTS", f"-Xmx1g -Djava.security.auth.login.config={path}")
    bookie = await start(settings | SASL_BOOKIE)
    (tmp_path / "old").mkdir()
    old = sasl_client(tmp_path / "old")
    path.write_text("Bookie {")
    await round_trip(bookie, old)
    path.write_text(DIGEST_JAAS.replace(SASL_PASSWORD, "rotated-s3cret"))
    await round_trip(bookie, settings)
    await assert_refused(bookie, old, "wrong password")


async def test_custom_provider(start, pki, tmp_path):
    tls = pki.client_settings()
    bookie = await start(tls | TOKEN_BOOKIE)
    await round_trip(bookie, tls | TOKEN_CLIENT)
    await assert_refused(bookie, tls | sasl_client(tmp_path), "token authentication is required")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"tlsRequired": True}, "also set tlsProviderFactoryClass"),
        ({"authorizedRoles": "app"}, "also set bookieAuthProviderFactoryClass"),
        ({"tlsProviderFactoryClass": "TLSContextFactory"}, "also set tlsKeyStore"),
        ({"tlsProviderFactoryClass": "TLSContextFactory", "tlsKeyStore": "/missing"}, "cannot read the key store"),
        ({"tlsProviderFactoryClass": "TLSContextFactory", "tlsKeyStoreType": "PKCS11"}, "PKCS11 is not supported"),
        ({"bookieAuthProviderFactoryClass": "pathlib:Path"}, "subclass of BookieAuthProvider"),
        ({"bookieAuthProviderFactoryClass": "no_such_module:Provider"}, "No module named"),
        (ROLES, "set tlsProviderFactoryClass"),
        (SASL_BOOKIE, "needs a JAAS file"),
        (SASL_BOOKIE | {"saslJaasClientAllowedIds": "("}, "not a regular expression"),
    ],
)
def test_incomplete_bookie_settings_are_errors(settings, message):
    with pytest.raises(ConfigurationError, match=message):
        BookieSecurity(ServerConfiguration.from_mapping(settings))


@pytest.mark.parametrize("key", ["tlsProviderFactoryClass", "clientAuthProviderFactoryClass"])
def test_a_client_refuses_unknown_providers(key):
    with pytest.raises(ConfigurationError, match=f"{key}=x.Y is not supported"):
        bookkeeper.connect("memory://nowhere", config=ClientConfiguration(**{key: "x.Y"}))
