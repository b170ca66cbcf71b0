"""Key stores, TLS options, JAAS files and DIGEST-MD5 tokens: known inputs, and seeded mutations of them."""

import os
import pwd
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
    pkcs12,
)

from bookkeeper.errors import ConfigurationError, UnauthorizedError
from bookkeeper.protocol import messages as m
from bookkeeper.security import digest_md5, jaas, jks
from bookkeeper.security.certificates import Authority
from bookkeeper.security.providers import role_of
from bookkeeper.security.secret_files import read_secret
from bookkeeper.security.stores import load_identity, load_trusted
from bookkeeper.security.tls import TlsContext, TlsOptions
from tests.support.scale import scaled
from tests.support.wire import damaged_bodies

JAAS = r"""
/* users; "of" the
   bookie */
Bookie { a.DigestLoginModule REQUIRED // a comment
    user_é="s3cret;}//\"\\\t\101" "user_a b"='x' debug=true; };
"Client" { a.Other optional; com.sun.Krb5LoginModule required keyTab="${home}/k"; };
"""


def fuzz(parse, seeds, error):
    """Parse mutations of the seeds. Only `error` may be raised, and it may not show a password."""
    messages = []
    for data in damaged_bodies(seeds, scaled(400, 20_000), seed=7):
        try:
            parse(data)
        except error as raised:
            messages.append(str(raised))
    assert messages
    assert not [message for message in messages if "s3cret" in message]


def test_pem_and_pkcs12_hold_the_same_identity(pki, tmp_path):
    issued = pki.issue("a")
    plain = load_identity(issued.key, None, issued.certificate)
    encrypted = tmp_path / "encrypted.pem"
    protection = BestAvailableEncryption(issued.password.encode())
    encrypted.write_bytes(plain.chain + plain.private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, protection))
    for path in (issued.combined, issued.pkcs12, str(encrypted)):
        found = TlsOptions(key_store=path, key_store_password_path=issued.password_file).identity()
        assert (found.key, found.chain) == (plain.key, plain.chain)
    assert load_identity(issued.combined, None, pki.issue("b").certificate).chain == plain.chain
    for arguments, problem in [
        ((issued.pkcs12, "wrong"), "password is wrong"),
        ((str(encrypted), "wrong"), "password is wrong"),
        ((str(encrypted), None), "encrypted"),
        ((issued.key, None), "no certificate"),
        ((issued.key, None, pki.ca), "does not match"),
        ((issued.certificate, None), "no private key"),
        ((issued.password_file, None), "not in PEM, PKCS12 or JKS"),
    ]:
        with pytest.raises(ConfigurationError, match=problem):
            load_identity(*arguments)


def test_a_wrong_password_that_decrypts_to_valid_padding_is_called_wrong(pki, tmp_path):
    key = load_pem_private_key(Path(pki.issue("a").key).read_bytes(), None)
    encrypted = tmp_path / "encrypted.pem"
    encrypted.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"right")))

    def passes_the_padding_check(password):
        with pytest.raises(ValueError) as raised:
            load_pem_private_key(encrypted.read_bytes(), password.encode())
        return "Incorrect password" not in str(raised.value)

    wrong = next(filter(passes_the_padding_check, map(str, range(10_000))))
    with pytest.raises(ConfigurationError, match="password is wrong"):
        load_identity(str(encrypted), wrong)


def test_jks_from_keytool(pki):
    issued = pki.issue("a")
    path = pki.jks(issued)
    assert load_identity(path, issued.password).key == Path(issued.key).read_bytes()
    assert load_trusted(path, None) == Path(issued.certificate).read_bytes()
    for password in ("wrong", None):
        with pytest.raises(ConfigurationError, match="password"):
            load_identity(path, password)
    store = Path(path).read_bytes()
    fuzz(lambda data: jks.entries(data, None), [store], ValueError)
    fuzz(lambda data: jks.recover_key(data, issued.password), [jks.entries(store, None)[0].protected_key], ValueError)


def test_reload_waits_for_the_interval_and_survives_a_partial_rotation(pki):
    old, new, clock = pki.issue("old"), pki.issue("new"), [0]
    options = TlsOptions(key_store=old.key, certificate=old.certificate, refresh_seconds=10)
    tls = TlsContext(options, server=True, now=lambda: clock[0])
    first = tls.current()
    Path(new.key).replace(old.key)
    clock[0] = 10
    assert tls.current() is first
    Path(new.certificate).replace(old.certificate)
    assert tls.current() is first
    clock[0] = 20
    assert tls.current() is not first


def test_java_cipher_names_select_suites_and_versions(pki):
    def context(**options):
        return TlsContext(TlsOptions(trust_store=pki.ca, **options), server=False).current()

    names = {
        "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384": "ECDHE-RSA-AES256-GCM-SHA384",
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256": "ECDHE-ECDSA-CHACHA20-POLY1305",
        "TLS_RSA_WITH_AES_128_CBC_SHA256": "AES128-SHA256",
    }
    older = context(ciphers=list(names))
    assert [each["name"] for each in older.get_ciphers() if each["protocol"] != "TLSv1.3"] == list(names.values())
    assert older.maximum_version == ssl.TLSVersion.TLSv1_2
    assert context(ciphers=["TLS_AES_256_GCM_SHA384"]).minimum_version == ssl.TLSVersion.TLSv1_3
    assert context(protocols=["TLSv1", "TLSv1.2"]).minimum_version == ssl.TLSVersion.TLSv1_2
    for options in ({"protocols": ["TLSv1.1"]}, {"protocols": ["TLS13"]}, {"ciphers": ["TLS_RSA_WITH_NULL_SHA256"]}):
        with pytest.raises(ConfigurationError):
            context(**options)


def test_a_pkcs12_key_is_sent_with_its_own_chain_only(tmp_path):
    issuer, *strangers = (Authority() for _ in range(12))
    identity = issuer.issue("bookie")
    trusted = [x509.load_pem_x509_certificate(each.certificate) for each in (*strangers, issuer, issuer)]
    store = pkcs12.serialize_key_and_certificates(
        b"bookie", identity.private_key, identity.certificates[0], trusted, BestAvailableEncryption(b"secret")
    )
    (tmp_path / "all.p12").write_bytes(store)
    assert load_identity(str(tmp_path / "all.p12"), "secret").certificates == [identity.certificates[0], trusted[-1]]


def test_jaas_files_may_use_the_properties_of_every_jvm(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("JAVA_HOME", "/opt/jdk")
    (tmp_path / "jaas").write_text('A { m.Module required key="${user.name} ${user.dir}${/}x ${java.home}"; };')
    user = pwd.getpwuid(os.geteuid()).pw_name
    assert jaas.load_section("jaas", "A").options["key"] == f"{user} {tmp_path}/x /opt/jdk"


def test_jaas_syntax():
    sections = jaas.parse(JAAS, {"home": "/h"})
    assert sections["Bookie"][0].options == {"user_é": 's3cret;}//"\\\tA', "user_a b": "x", "debug": "true"}
    assert [(each.kerberos, each.options) for each in sections["Client"]] == [(False, {}), (True, {"keyTab": "/h/k"})]
    with pytest.raises(ConfigurationError, match=r"line 6: .*undefined"):
        jaas.parse(JAAS, {})
    with pytest.raises(ConfigurationError, match="defined twice"):
        jaas.parse(JAAS * 2, {"home": ""})
    fuzz(lambda data: jaas.parse(data.decode(errors="replace"), {"home": ""}), [JAAS.encode()], ConfigurationError)


@pytest.mark.parametrize("value", ["'/a b'", "='/a b'", "file:/a%20b"])
def test_jaas_file_from_java_options(value):
    environ = {"BOOKIE_EXTRA_OPTS": f"-Xmx1g -D{jaas.FILE_PROPERTY}={value}"}
    assert jaas.settings_in(environ) == {"saslJaasConfigFile": "/a b"}
    assert jaas.find_file("/setting", environ) == "/setting"


def test_digest_md5_matches_the_jdk():
    fields = digest_md5.decode(
        b'username="hd",realm="bookkeeper",nonce="qovUl1VeqmZnEVBYpmebLWJp7lp5k+6bCh/wXL7n",authzid="hd",'
        b'cnonce="3FMmnzZEy2ClKviuUNwGTybs3xPK5Yt6b7Tb1KVF",digest-uri="bookkeeper/bookkeeper"'
    )
    assert digest_md5.proof(fields, "testpwd", "AUTHENTICATE") == "6dd3216be94f6a143343ac66953e8330"
    assert digest_md5.proof(fields, "testpwd", "") == "ce2af67817d36d783ed73a24ab2e9526"


def test_digest_md5_rejects_replays_and_forged_proofs():
    user = 'a"b\\,日本'
    server, other = (digest_md5.DigestServer({user: "s3cret"}, "s", "h") for _ in range(2))
    client = digest_md5.DigestClient(user, "s3cret", "s", "h")
    challenge = server.step(b"")
    response = client.step(challenge)
    other.step(b"")
    with pytest.raises(UnauthorizedError, match="does not match the challenge"):
        other.step(response)
    with pytest.raises(UnauthorizedError, match="did not prove"):
        client.step(b"rspauth=00")
    client.step(server.step(response))
    assert (client.complete, server.principal, other.principal) == (True, user, None)
    fuzz(server.step, [response], UnauthorizedError)
    fuzz(lambda data: digest_md5.DigestClient(user, "s3cret", "s", "h").step(data), [challenge], UnauthorizedError)


def test_roles():
    def role(*units):
        return role_of({"subject": [[("organizationalUnitName", unit)] for unit in units]})

    assert role("1:cluster;0: a , b", "0:c") == "a"
    assert [role(), role("a"), role("0:"), role("1:a"), role("team", "0:a")] == [None] * 5
    assert [role("0:a;b"), role("0:a; 1:east"), role("b;;0:a")] == ["a"] * 3  # as Java, which skips other parts
    for data in damaged_bodies([b"0:app,ops;1:cluster"], 400, seed=7):
        assert (role(data.decode("latin-1")) or "") in data.decode("latin-1")


def test_secret_files(tmp_path):
    path = tmp_path / "secret"
    path.write_bytes("\ufeffpass wörd\r\n".encode())
    assert read_secret(str(path)) == "pass wörd"
    path.write_bytes("s3cret".encode("utf-16-le"))
    with pytest.raises(ConfigurationError, match="not UTF-8"):
        read_secret(str(path))


def test_secrets_are_not_in_reprs():
    holders = [
        TlsOptions(key_store_password="s3cret", trust_store_password="s3cret"),
        jaas.parse(JAAS, {"home": ""}),
        m.AuthRequest("sasl", b"s3cret"),
        m.AddRequest(1, 0, b"", b"s3cret"),
        m.ReadRequest(1, 0, master_key=b"s3cret"),
    ]
    assert "s3cret" not in repr(holders)
