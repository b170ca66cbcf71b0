"""The encoding of a namespace's binding, which names the cluster that stores its ledgers (spec streams §2.2).

It is three lines of UTF-8: `1`, `BKDL`, and a Thrift struct as JSON, each field as `"<id>":{"<type>":<value>}`. Java's
parser accepts no whitespace. Fields unrelated to ledgers are kept when decoding, but not when encoding.

    1  str  servers of the cluster, `zk1:2181,zk2:2181`        5  str  the same, for readers
    2  str  its ledgers path, `/ledgers`                       6, 7 str  servers of the namespace, writers and readers

For a metadata store other than ZooKeeper, which Java could not use anyway, field 1 is the store's full URI.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

from ...errors import StreamMetadataError
from ...metadata.uri import parse_service_uri

HEAD = b"1\nBKDL\n"


@dataclass(frozen=True, slots=True)
class Binding:
    """The address of the cluster that stores a namespace's ledgers."""

    servers: str
    ledgers_path: str
    federated: bool = False
    """Whether the streams are spread over subnamespaces."""

    @property
    def service_uri(self) -> str:
        """Address of the cluster's metadata store."""
        if "://" in self.servers:
            return self.servers
        return f"zk+null://{self.servers.replace(',', ';')}{self.ledgers_path}"

    @classmethod
    def to(cls, service_uri: str) -> Binding:
        """Build the binding that points a namespace to the cluster at `service_uri`. Raises `ConfigurationError`."""
        uri = parse_service_uri(service_uri)
        if uri.scheme == "zk":
            return cls(uri.connect_string, uri.path)
        return cls(service_uri, "/ledgers")


def encode_binding(binding: Binding) -> bytes:
    """Encode the record that names a namespace's cluster, as Java does with its default settings."""
    servers = {"str": binding.servers}
    fields: dict[str, dict[str, Any]] = {"1": servers, "2": {"str": binding.ledgers_path}, "3": {"tf": 1}}
    fields |= {"4": {"tf": 0}, "5": servers, "6": servers, "7": servers, "9": {"i64": 1}}
    return HEAD + json.dumps(fields, separators=(",", ":")).encode()


def decode_binding(data: bytes) -> Binding:
    """Parse the record that names a namespace's cluster. Raises `StreamMetadataError`."""
    if not data.startswith(HEAD):
        raise StreamMetadataError(f"{data[:20]!r} is not the start of a namespace binding")
    try:
        fields = json.loads(data[len(HEAD) :])
        servers, path = fields["1"]["str"], fields["2"]["str"]
        federated = fields["10"]["tf"] == 1 if "10" in fields else False
    except (ValueError, KeyError, TypeError) as error:
        raise StreamMetadataError(f"the namespace binding is malformed: {error!r}") from None
    if not isinstance(servers, str) or not isinstance(path, str):
        raise StreamMetadataError("the namespace binding is malformed: servers and path must be strings")
    return Binding(servers, path, federated=federated)
