"""TLS, roles and SASL between Java's client and our bookie, and between our client and Java's bookie.

Both sides read the same settings, stores and JAAS file.
"""

from contextlib import closing

import pytest

from tests.interop.support.clients import JavaClient, OurClient, expected
from tests.interop.support.cluster import JAVA, OURS
from tests.interop.support.peer import JavaSession, Refused
from tests.interop.support.report import verifies
from tests.support.certificates import Pki
from tests.support.kdc import kdc  # noqa: F401
from tests.support.secured import DIGEST_JAAS, PATIENT, ROLES, SASL_BOOKIE, sasl_client

AREA = "Security"
OPTIONAL_TLS = {"tlsRequired": "false"}
both_directions = pytest.mark.parametrize("kind", [JAVA, OURS])


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    return Pki(tmp_path_factory.mktemp("pki"))


@pytest.fixture(scope="module")
def sasl(request, tmp_path_factory):
    """A client's SASL settings. JVMs started from now on get the JAAS file and the KDC."""
    realm = request.getfixturevalue("kdc")
    principals = {"KerberosBookie": "bookkeeper/127.0.0.1", "Kerberos": "bookkeeper-app", "KerberosGuest": "guest"}
    jaas = DIGEST_JAAS + "".join(realm.jaas_section(*each) for each in principals.items())
    settings = sasl_client(tmp_path_factory.mktemp("jaas"), jaas)
    login = f"-Djava.security.auth.login.config={settings.pop('saslJaasConfigFile')}"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("JAVA_TOOL_OPTIONS", f"{login} -Djava.security.krb5.conf={realm.conf}")
        patch.setenv("BOOKIE_EXTRA_OPTS", login)
        yield settings


@pytest.fixture(scope="module")
def java(sasl, tmp_path_factory):
    with closing(JavaSession(tmp_path_factory.mktemp("secure-session") / "log.txt")) as running:
        yield running


@pytest.fixture(scope="module")
def stores(pki):
    """Mutual TLS settings by store format."""
    issued = pki.issue("stored")
    return {
        kind: {
            "tlsProviderFactoryClass": "org.apache.bookkeeper.tls.TLSContextFactory",
            "tlsClientAuthentication": "true",
            "tlsKeyStoreType": kind,
            "tlsKeyStore": key_store,
            "tlsKeyStorePasswordPath": issued.password_file,
            "tlsTrustStoreType": kind,
            "tlsTrustStore": pki.java_trust_store(kind),
            "tlsTrustStorePasswordPath": issued.password_file,
        }
        for kind, key_store in (("JKS", pki.jks(issued)), ("PKCS12", issued.pkcs12))
    }


@pytest.fixture
def check(kind, new_cluster, java):
    """Starts a bookie of `kind` and tries clients of the other kind. `refused` maps our error's cause to settings."""

    async def run(bookie, accepted, refused):
        cluster = new_cluster(kind, **bookie, listeningInterface="lo", handshakeTimeoutMs=60_000)
        cluster.init_by_us()
        cluster.start()

        async def use(protocol, settings):
            conf = PATIENT | {"zkTimeout": 30_000} | settings
            if kind == JAVA:
                client = await OurClient.connect(cluster.uri, protocol, **conf)
            else:
                client = await JavaClient.connect(java, cluster.uri, protocol, **conf)
            try:
                writer = await client.create(e=1, qw=1, qa=1)
                await writer.fill(30, 100, 3000)
                reader = await client.open(writer.ledger)
                assert await reader.read() == expected(range(100, 90_000, 3000))
            finally:
                await client.close()

        for protocol in ("v3", "v2"):
            for settings in accepted:
                await use(protocol, settings)
        for cause, settings in refused.items():
            with pytest.raises(Refused, match=cause if kind == JAVA else r"^-(6|102):"):
                await use("v3", settings)

    return run


@verifies(AREA, "TLS 1.2 and 1.3 with JKS stores, cipher lists and host name verification")
@both_directions
async def test_tls(check, stores, tmp_path):
    tls = stores["JKS"] | {"tlsClientAuthentication": "false", "tlsHostnameVerificationEnabled": "true"}
    older = {"tlsEnabledProtocols": "TLSv1.2", "tlsEnabledCipherSuites": "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"}
    await check(tls, [tls, tls | older], {"not trusted": Pki(tmp_path / "other").client_settings()})


@verifies(AREA, "mutual TLS with PKCS12 stores")
@both_directions
async def test_mutual_tls(check, stores, pki):
    tls = stores["PKCS12"]
    refused = {
        "requires": tls | {"tlsClientAuthentication": "false"},
        "rejected our certificate": pki.client_settings("expired", expired=True),
    }
    await check(tls, [tls], refused)


@verifies(AREA, "roles in PEM certificates")
@both_directions
async def test_roles(check, pki):
    refused = {"authorizedRoles": pki.client_settings("guest", role="guest,app"), "requires": {}}
    await check(pki.bookie_settings() | ROLES, [pki.client_settings(role="ops,guest;1:cluster")], refused)


@verifies(AREA, "DIGEST-MD5, with and without TLS")
@both_directions
async def test_digest_md5(check, sasl, pki):
    refused = {"wrong password": sasl | {"saslJaasClientSectionName": "WrongPassword"}}
    await check(
        pki.bookie_settings() | OPTIONAL_TLS | sasl | SASL_BOOKIE, [sasl, sasl | pki.client_settings()], refused
    )


@verifies(AREA, "GSSAPI with keytabs, with and without TLS")
@both_directions
async def test_gssapi(check, sasl, pki, kind, request):
    """Java's client has a race: if authentication starts before it has stored the channel, it asks the KDC for a ticket
    for its own host. Only that failure, which never reaches the bookie, is retried."""
    realm = request.getfixturevalue("kdc")
    good = sasl | {"saslJaasClientSectionName": "Kerberos"}
    bookie = pki.bookie_settings() | OPTIONAL_TLS | good | SASL_BOOKIE | {"saslJaasBookieSectionName": "KerberosBookie"}
    refused = {"does not allow": sasl | {"saslJaasClientSectionName": "KerberosGuest"}}
    for retries in (2, 1, 0):
        before = realm.unknown_services()
        try:
            await check(bookie, [good, good | pki.client_settings()], refused)
            break
        except Refused:
            if kind == JAVA or not retries or realm.unknown_services() == before:
                raise
