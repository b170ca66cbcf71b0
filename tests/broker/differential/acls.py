"""The comparison with ACLs on: random users send the requests, between random changes of the ACLs.

A body's `user` names its sender. All other requests use the plaintext listener, whose anonymous user is a super user.
Wildcards affect the whole server, so sequences cannot run concurrently.
"""

import asyncio
import datetime
import ssl
import uuid
from contextlib import contextmanager
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from bookkeeper.broker.principals import subject_name
from bookkeeper.runtime.ports import free_port
from bookkeeper.testing import EmbeddedCluster
from bookkeeper.topics.acls import CLUSTER_NAME, OPERATIONS, Operation, PatternType, Permission, ResourceType
from tests.simulator.workloads.broker import client
from tests.support.certificates import Pki

from ..java import VERSION
from ..java.server import kafka_server
from .compare import KAFKA_SETTINGS, OUR_SETTINGS, Comparison
from .session import Session
from .steps import Generator, Step, generate

SUBJECTS = {
    "bob": "CN=Bob,OU=mapped",
    "carol": rf"1.2.840.113549.1.9.1={'c' * 130}@example.com,CN=\ Carol\, a=b#ü+UID=7,2.5.4.5=12,DC=example,C=DE",
}
"""The users with certificates. A third, alice, uses SASL."""

ANY = 1
ALL_ACLS = {
    **dict.fromkeys(["resource_type_filter", "pattern_type_filter", "operation", "permission_type"], ANY),
    **dict.fromkeys(["resource_name_filter", "principal_filter", "host_filter"]),
}
NAMES = {ResourceType.TOPIC: ["@t", "@t", "@u", "@", "*"], ResourceType.GROUP: ["@g", "@h", "@", "*"]}
RANGES = "127.0.0.0/8", "127.0.0.1/32", "127.0.0.1/31", "127.000.9.9/08", "0.0.0.0/0", "127.0.0.2/31"
RANGES += "::/0", "[::1]/64"
INVALID_HOSTS = "", "127.0.0.0/33", "127.0.0/8", "127.0.0.0/255.0.0.0", "::1/129", "::ffff:127.0.0.0/104", "name/8"


class AclGenerator(Generator):
    def __init__(self, seed, versions, principals, ranges):
        super().__init__(seed, versions)
        self.principals, self.ranges, self.created = principals, ranges, []

    def step(self, api):
        while (step := super().step(api)).script in ("produce_and_close", "expire", "wait_for_record"):
            pass
        flags = {f"include_{kind}authorized_operations": self.random() < 0.8 for kind in ("", "topic_", "cluster_")}
        as_super_user = api.startswith("Sasl") or self.random() < (
            0.6 if api.endswith(("Acls", "Credentials")) else 0.15
        )
        return step._replace(
            body=step.body | flags | {"user": None if as_super_user else self.choice([*self.principals])}
        )

    def acl(self):
        kind = self.choice([*NAMES, ResourceType.CLUSTER, *NAMES, ResourceType.TOPIC])
        name = self.choice(NAMES.get(kind, [CLUSTER_NAME]))
        patterns = [PatternType.LITERAL, PatternType.PREFIXED]
        acl = {
            "resource_type": kind,
            "resource_name": name,
            "resource_pattern_type": self.mostly(patterns[name == "@"], *patterns),
            "principal": self.choice([*self.principals.values(), "User:*"]),
            "host": self.mostly("*", "127.0.0.1", "192.0.2.1"),
            "operation": self.choice([*OPERATIONS[kind], Operation.ALL, Operation.ALL, Operation.DELETE]),
            "permission_type": self.mostly(Permission.ALLOW, Permission.DENY),
        }
        if self.ranges and self.random() < 0.4:
            acl["host"] = self.choice(RANGES)
        self.created.append(acl)
        return acl

    def create_acls(self):
        odd = [{"resource_name": ""}, {"principal": "alice"}, {"principal": "Team:*"}, {"host": "name"}]
        odd += [{"host": host} for host in INVALID_HOSTS if self.ranges]
        odd += [{"resource_type": kind} for kind in ResourceType]
        return self.change(creations=[self.acl() | self.mostly({}, *odd) for _ in range(self.randint(1, 4))])

    def describe_acls(self):
        acl = self.choice(self.created) | {"pattern_type": self.choice([*PatternType])}
        return ALL_ACLS | {key: acl[key.removesuffix("_filter")] for key in ALL_ACLS if self.random() < 0.5}

    def delete_acls(self):
        return self.change(filters=[self.describe_acls() for _ in range(self.mostly(1, 2))])

    def credential(self):
        credential = {"name": self.mostly(self.choice(["@a", "@b"]), ""), "mechanism": self.mostly(1, 2, 2, 0, 3)}
        iterations = self.mostly(self.choice([4096, 16_384]), 4095, 16_385)
        return credential | {"iterations": iterations, "salt": b"salt", "salted_password": bytes(32)}

    def alter_user_scram_credentials(self):
        deletions, upsertions = ([self.credential() for _ in range(self.randint(0, most))] for most in (1, 2))
        return self.change(deletions=deletions, upsertions=upsertions)

    def metadata(self):
        by_id = [{"topics": [{"name": None, "topic_id": f"${self.topic()}"}]}] * 4 * (self.version >= 12)
        return self.choice([super().metadata(), {"topics": None if self.version else []}, *by_id])


class AclSession(Session):
    def __init__(self, ports, contexts, *arguments):
        super().__init__(*arguments)
        self.ports, self.contexts, self.users = ports, contexts, {}

    async def log_in(self, user):
        """Return the user's connection, which stays open while the ACLs change."""
        if user not in self.users or self.users[user].closed.is_set():
            address = "127.0.0.1", self.ports["SSL" if user in SUBJECTS else "SASL_SSL"]
            loop = asyncio.get_running_loop()
            _, connection = await loop.create_connection(client.Connection, *address, ssl=self.contexts[user])
            self.connections.append(connection)
            if user not in SUBJECTS:
                await connection.send("SaslHandshake", mechanism="PLAIN")
                assert not (await connection.send("SaslAuthenticate", auth_bytes=b"\0alice\0secret"))["error_code"]
            self.users[user] = connection
        return self.users[user]

    async def request(self, step):
        if user := step.body.get("user"):
            response = await (await self.log_in(user)).send(step.api, step.version, **self.resolved(step.body))
        else:
            response = await super().request(step)
        if step.api == "Metadata":
            response["topics"] = [each for each in response["topics"] if each["name"] != "__consumer_offsets"]
        return _sorted_acls(response) if step.api.endswith("Acls") else response

    async def alone(self, step):
        return await (self.request(step) if step.body.get("user") else super().alone(step))

    async def rejoin(self, name):
        """The other member must get through, or the rebalance would wait for it."""
        self.joins[name].body.pop("user", None)
        return await super().rejoin(name)

    async def stored(self, step):
        users = await self.call("DescribeUserScramCredentials", 0, users=[{"name": "@a"}, {"name": "@b"}])
        acls = await self.request(Step("DescribeAcls", 3, ALL_ACLS))
        return await super().stored(step) | {"acls": acls, "users": users}

    async def close(self):
        await self.call("DeleteAcls", 3, filters=[ALL_ACLS])
        await super().close()


def _sorted_acls(message):
    for key, value in message.items():
        if isinstance(value, list):
            items = list(map(_sorted_acls, value))
            message[key] = items if key.endswith("results") else sorted(items, key=str)
    return message


class AclComparison(Comparison):
    def __init__(self, ports, contexts, principals, ranges, *arguments):
        super().__init__(*arguments)
        self.ports, self.contexts, self.principals, self.ranges = ports, contexts, principals, ranges

    def sessions(self):
        prefix = uuid.uuid4().hex[:8]
        return [
            AclSession(self.ports[at], self.contexts, address, prefix, bool(at), self.patience, self.barrier)
            for at, address in enumerate(self.addresses)
        ]

    async def prepare(self):
        """Give each mechanism a permanent user. Kafka can lose a user added while the last one is deleted."""
        await super().prepare()
        keys = {"iterations": 4096, "salt": b"salt", "salted_password": bytes(32)}
        upsertions = [{"name": f"permanent{code}", "mechanism": code} | keys for code in (1, 2)]
        for session in self.sessions():
            await session.call("AlterUserScramCredentials", 0, upsertions=upsertions)
            await session.close()

    def generate(self, seed):
        generator = AclGenerator(seed, self.versions, self.principals, self.ranges)
        acls = Step(
            "CreateAcls", 3, {"creations": [generator.acl() for _ in range(generator.randint(3, 40))]}, "change"
        )
        frequent = ["Produce", "Fetch", "OffsetCommit", "Metadata", "CreateAcls", "JoinGroup", "InitProducerId"]
        frequent += ["AlterUserScramCredentials"] * 2
        apis = generator.choices([*self.versions, *frequent], k=50)
        return [*generate(seed, self.versions, 0), acls, *map(generator.step, apis)]


def _self_signed(subject, path):
    """Write a key and its certificate to one file, and return the certificate in PEM."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(subject)
    now, day, pem = datetime.datetime.now(datetime.UTC), datetime.timedelta(1), serialization.Encoding.PEM
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    certificate = builder.sign(key, hashes.SHA256()).public_bytes(pem)
    path.write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()) + certificate
    )
    return certificate.decode()


@contextmanager
def acl_comparison(directory: Path, version=VERSION, patience=300, allow_everyone=False):
    """Start both servers with the same security settings, and yield their comparison."""
    pki = Pki(directory)
    server = pki.issue("server")
    certificates = {user: _self_signed(subject, directory / user) for user, subject in SUBJECTS.items()}
    contexts = {user: ssl.create_default_context(cafile=pki.ca) for user in ("alice", *SUBJECTS)}
    for user in SUBJECTS:
        contexts[user].load_cert_chain(directory / user)
    carol = subject_name(ssl.PEM_cert_to_DER_cert(certificates["carol"]))  # Kafka must derive the same
    principals = {"alice": "User:alice", "bob": "User:bob.mapped", "carol": f"User:{carol}"}
    (directory / "trusted").write_text("".join(certificates.values()))
    (directory / "users").write_text("alice=secret")
    shared = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:nobody;User:ANONYMOUS",
        "allow.everyone.if.no.acl.found": allow_everyone,
        "ssl.principal.mapping.rules": "RULE:^CN=(.*?),OU=(mapped)$/$1.$2/L, DEFAULT",
        "ssl.keystore.location": server.pkcs12,
        "ssl.keystore.password": server.password,
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": str(directory / "trusted"),
        "ssl.client.auth": "requested",
        "sasl.enabled.mechanisms": "PLAIN",
    }
    ports = [{name: free_port() for name in ("SSL", "SASL_SSL")} for _ in range(2)]
    listeners = [[f"{name}://127.0.0.1:{port}" for name, port in each.items()] for each in ports]
    ours = {
        "listeners": ",".join(["PLAINTEXT://127.0.0.1:0", *listeners[0]]),
        "sasl.users.file": str(directory / "users"),
    }
    login = 'org.apache.kafka.common.security.plain.PlainLoginModule required user_alice="secret";'
    kafkas = {
        "listener.name.sasl_ssl.plain.sasl.jaas.config": login,
        "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_SSL:SASL_SSL",
    }
    with (
        EmbeddedCluster(1, brokers=1, broker_settings=OUR_SETTINGS | shared | ours) as cluster,
        kafka_server(directory, KAFKA_SETTINGS | shared | kafkas, version, listeners[1]) as kafka,
    ):
        ranges = [*map(int, version.split("."))] >= [4, 4]
        yield AclComparison(ports, contexts, principals, ranges, cluster.bootstrap_servers, kafka, patience)
