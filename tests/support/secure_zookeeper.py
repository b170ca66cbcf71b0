"""A real ZooKeeper with mutual TLS and SASL. Use `with closing(SecureZooKeeper(directory, pki)) as server`."""

from bookkeeper.runtime.ports import free_port
from tests.support.zookeeper import ServerThread

PASSWORD = "zk-s3cret"
DIGEST_MODULE = "org.apache.zookeeper.server.auth.DigestLoginModule"


class SecureZooKeeper(ServerThread):
    """`uri(root)` names the TLS port, which requires a certificate from `pki`; `server.address` is the plaintext port.

    SASL is Kerberos with a `kdc`, else DIGEST-MD5 for the users `bookkeeper` and `other`. `settings` go into zoo.cfg.
    """

    def __init__(self, directory, pki, kdc=None, hosts=("127.0.0.1",), **settings):
        directory.mkdir(parents=True, exist_ok=True)
        self.directory, self.pki, self.kdc, self.tls_port = directory, pki, kdc, free_port()
        jaas = directory / "server.jaas"
        properties = {"java.security.auth.login.config": jaas}
        if kdc is None:
            users = f'user_bookkeeper="{PASSWORD}" user_other="{PASSWORD}"'
            jaas.write_text(f"Server {{ {DIGEST_MODULE} required {users}; }};\n")
        else:
            jaas.write_text(kdc.jaas_section("Server", f"zookeeper/{kdc.host}"))
            properties["java.security.krb5.conf"] = kdc.conf
        identity = pki.issue("zookeeper", hosts=hosts)
        defaults = {
            "serverCnxnFactory": "org.apache.zookeeper.server.NettyServerCnxnFactory",
            "secureClientPort": self.tls_port,
            "secureClientPortAddress": "127.0.0.1",
            "ssl.keyStore.location": identity.pkcs12,
            "ssl.keyStore.password": identity.password,
            "ssl.trustStore.location": pki.ca,
            "ssl.enabledProtocols": "TLSv1.2,TLSv1.3",
            "authProvider.sasl": "org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
            "kerberos.removeHostFromPrincipal": "true",
            "kerberos.removeRealmFromPrincipal": "true",
            "fips-mode": "false",  # it rules out DIGEST-MD5
        }
        super().__init__(directory, settings=defaults | settings, properties=properties)

    def uri(self, root, *, scheme="zk", address=None):
        return super().uri(root, scheme=scheme, address=address or f"127.0.0.1:{self.tls_port}")

    def jaas_section(self, user="bookkeeper", password=PASSWORD):
        """The text of the `Client` section."""
        if self.kdc is not None:
            return self.kdc.jaas_section("Client", user)
        return f'Client {{ {DIGEST_MODULE} required username="{user}" password="{password}"; }};\n'

    def client_settings(self, user="bookkeeper", password=PASSWORD, other_sections=""):
        """Settings for TLS, SASL and ACLs. Rewrites the user's JAAS file and key store."""
        name = user.replace("/", "-")
        jaas, identity = self.directory / f"{name}.jaas", self.pki.issue(f"zk-{name}")
        jaas.write_text(self.jaas_section(user, password) + other_sections)
        return {
            "zkEnableSecurity": "true",
            "zkTlsTrustStore": self.pki.ca,
            "zkTlsKeyStore": identity.pkcs12,
            "zkTlsKeyStorePasswordPath": identity.password_file,
            "saslJaasConfigFile": str(jaas),
        }
