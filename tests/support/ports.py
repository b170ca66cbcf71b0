"""Lists the ports on which a test's own nodes listen, and tries each with its real client."""

import asyncio
import contextlib
import http.client
import socket
import ssl
import struct
from pathlib import Path

from aiokafka import AIOKafkaProducer
from aiokafka.errors import KafkaError

import bookkeeper
from bookkeeper import BookKeeperError, ClientConfiguration
from bookkeeper.metadata.stores.etcd.connection import Connection
from bookkeeper.metadata.stores.etcd.messages import RANGE
from bookkeeper.metadata.uri import split_address
from bookkeeper.runtime.real import RealRuntime

LISTENING = {"tcp": "0A", "tcp6": "0A", "udp": "07", "udp6": "07"}
PAGES = "/metrics", "/version", "/members", "/api/v1/ledger/list", "/api/cluster"


def family(pid):
    """Return a process and its descendants."""
    parents = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            parents[int(stat.parent.name)] = int(stat.read_text().rpartition(")")[2].split()[1])
    found = [pid]
    for each in found:
        found.extend(child for child, parent in parents.items() if parent == each)
    return found


def listening(pid):
    """Return the bound addresses by port, of a process and its descendants."""
    sockets, found = set(), {}
    for descriptor in (each for member in family(pid) for each in Path(f"/proc/{member}/fd").iterdir()):
        with contextlib.suppress(OSError):
            sockets.add(str(descriptor.readlink()))
    for table, state in LISTENING.items():
        path = Path(f"/proc/{pid}/net/{table}")
        for row in map(str.split, path.read_text().splitlines()[1:] if path.exists() else ()):
            if row[3] == state and f"socket:[{row[9]}]" in sockets:
                address, port = row[1].split(":")
                packed = b"".join(struct.pack("=I", *word) for word in struct.iter_unpack(">I", bytes.fromhex(address)))
                kind = socket.AF_INET6 if "6" in table else socket.AF_INET
                found.setdefault(int(port, 16), set()).add(socket.inet_ntop(kind, packed))
    return found


class ExactConnection(Connection):
    """Connects to the given port, also with a profile that would choose the gateway."""

    def _address(self):
        return split_address(self.host)


class Visitor:
    """A client that trusts the servers, so that only they can refuse. Each method returns whether it got data."""

    def __init__(self, ca=None, key=None, login=None):
        """Without `ca` it uses no TLS. `key` is a PEM file with its chain, and `login` has librdkafka's settings."""
        self.ca, self.key, self.login = ca and str(ca), key and str(key), login

    def context(self):
        if not self.ca:
            return None
        context = ssl.create_default_context(cafile=self.ca)
        if self.key:
            context.load_cert_chain(self.key)
        return context

    async def http(self, host, port, pages=PAGES):
        def gets(page):
            kind, tls = http.client.HTTPConnection, {}
            if self.ca:
                kind, tls = http.client.HTTPSConnection, {"context": self.context()}
            with contextlib.closing(kind(host, port, timeout=60, **tls)) as connection:
                connection.request("GET", page)
                return connection.getresponse().status == 200

        for page in pages:
            with contextlib.suppress(OSError, http.client.HTTPException):
                if await asyncio.to_thread(gets, page):
                    return True
        return False

    def connection(self, host, port):
        settings = {"etcdCaFile": self.ca, "etcdCertFile": self.key, "etcdKeyFile": self.key}
        return ExactConnection([f"{host}:{port}"], RealRuntime(), settings, 30)

    async def etcd(self, host, port):
        connection = self.connection(host, port)
        try:
            return bool((await connection.call(RANGE, {"key": b"/", "range_end": b"0", "limit": 1})).kvs)
        except BookKeeperError:
            return await self.http(host, port)
        finally:
            await connection.close()

    async def bookie(self, host, port, *, insider, ledger_id):
        """`insider` supplies the access to the metadata, which a client needs before it contacts a bookie."""
        settings = insider.model_dump(include={"metadataServiceUri", "etcdCaFile", "etcdCertFile", "etcdKeyFile"})
        if self.ca:
            settings |= {"tlsProviderFactoryClass": "TLSContextFactory", "tlsTrustStore": self.ca}
            settings |= {"tlsClientAuthentication": bool(self.key), "tlsKeyStore": self.key}
        async with bookkeeper.connect(config=ClientConfiguration(**settings, readTimeout=60)) as client:
            try:
                return bool(list(await client.list_entries_of(ledger_id, f"{host}:{port}")))
            except BookKeeperError:
                return False

    async def kafka(self, host, port):
        options = {"security_protocol": "SSL", "ssl_context": self.context()} if self.ca else {}
        if self.login:
            options |= {"security_protocol": "SASL_SSL", "sasl_mechanism": self.login["sasl.mechanism"]}
            options |= {f"sasl_plain_{key}": self.login[f"sasl.{key}"] for key in ("username", "password")}
        client = AIOKafkaProducer(bootstrap_servers=f"{host}:{port}", **options)
        try:
            await client.start()  # reads the list of brokers
        except KafkaError:
            return False
        finally:
            await client.stop()
        return True
