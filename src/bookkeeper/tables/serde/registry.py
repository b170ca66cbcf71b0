"""Fetches schemas from a Confluent schema registry, and tells its failures apart.

Only the registry's own response that a schema does not exist counts against a record. Any other failure fails the
batch, so that an outage or a wrong password makes no dead letters.

An id is unique only within one of the registry's contexts. The registry finds the context by the request's subject.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from enum import Enum, auto
from typing import Any

from ... import SchemaError
from ...spark.errors import OptionError
from ..failures import RegistryRefusalError, RegistryUnavailableError
from ..plan import RegistryAccess
from .logical_types import Decoder

FRAME_BYTES = 5
"""Confluent's framing: a zero byte, then the schema id as a big-endian 32-bit integer."""
SCHEMA_NOT_FOUND = 40403
_NUMBERS = ("timeout", "max.retries", "retries.wait.ms", "retries.max.wait.ms", "cache.capacity")
_DEFAULTS = {"timeout": "30", "max.retries": "0"}
"""The job retries whole batches, so the client need not."""
_CONTEXT = re.compile(r":\.[^:]+:")


class Decoded(Enum):
    """What a decoder is for."""

    VALUE = auto()
    SHOWN_KEY = auto()
    """A key, in the form of a value."""
    KEY = auto()
    """A key, with the values that it has in the other encodings."""
    SPARSE_KEY = auto()
    """Like `KEY`, but Protobuf's fields are left out while they have their defaults, as those of an added field."""


class Registry:
    """A connection to a schema registry, which caches a decoder for each schema."""

    def __init__(self, access: RegistryAccess, *, legacy: bool = False) -> None:
        """Raises `OptionError`."""
        from confluent_kafka.schema_registry import SchemaRegistryClient

        self._decoders: dict[tuple[int, Decoded], Decoder | ValueError | None] = {}
        self._topic = access.topic
        self._legacy = legacy
        self.lost_meaning = False
        """Whether `legacy`, the decoding of release 0.4.0, has ignored a part of a schema."""
        try:
            given = {**_DEFAULTS, **access.settings}
            self._client = SchemaRegistryClient(
                {key: int(given[key]) if key in _NUMBERS else given[key] for key in given}
            )
        except (ValueError, TypeError, OSError) as error:
            raise OptionError(f"invalid settings for the schema registry: {error}") from None

    def close(self) -> None:
        self._client.__exit__()  # type: ignore[no-untyped-call]

    def decoder(self, schema_id: int, use: Decoded = Decoded.VALUE) -> Decoder | None:
        """Return the decoder of a schema, or None for a JSON schema.

        Raises `ValueError` if the schema is unknown or unusable, `RegistryUnavailableError` and `OptionError`.
        """
        if (schema_id, use) not in self._decoders:
            try:
                self._decoders[schema_id, use] = self._load(schema_id, use)
            except (ValueError, LookupError, TypeError, SchemaError) as error:
                self._decoders[schema_id, use] = ValueError(f"schema {schema_id}: {error}")
        if isinstance(found := self._decoders[schema_id, use], ValueError):
            raise ValueError(*found.args)
        return found

    def _load(self, schema_id: int, use: Decoded) -> Decoder | None:
        subject = f"{self._topic}-{'value' if use is Decoded.VALUE else 'key'}"
        keys = use in (Decoded.KEY, Decoded.SPARSE_KEY)
        with _translated():
            schema = self._client.get_schema(schema_id, subject, fmt="serialized")
            context = self._context(schema_id, subject) if schema.references else ""
            references = dict(self._references(schema, context, set()))
        if schema.schema_type == "JSON":
            return None
        assert schema.schema_str is not None
        if schema.schema_type == "PROTOBUF":
            from .protobuf_values import ProtobufDecoder

            try:
                return ProtobufDecoder(schema.schema_str, references, keys=keys, sparse=use is Decoded.SPARSE_KEY)
            except Exception as error:  # the registry has accepted the schema, so the records are not at fault
                raise OptionError(
                    f"cannot load Protobuf schema {schema_id}: {error!r}; the registry must support format=serialized"
                ) from None
        from .avro_values import AvroDecoder

        legacy = self._legacy and not keys
        decoder = AvroDecoder(schema.schema_str, list(references.values()), legacy=legacy, keys=keys)
        self.lost_meaning |= legacy and decoder.differs_from_legacy
        return decoder

    def _context(self, schema_id: int, subject: str) -> str:
        """Return the prefix of the subjects in a schema's context, which is empty for the default one."""
        from confluent_kafka.schema_registry.error import SchemaRegistryError

        try:
            versions = self._client.get_schema_versions(schema_id, subject, deleted=True)
        except SchemaRegistryError as error:
            if error.http_status_code == 404:  # a registry without this request has no contexts either
                return ""
            raise
        return _context_of(versions[0].subject or "") if versions else ""

    def _references(self, schema: Any, context: str, seen: set[str]) -> Iterator[tuple[str, str]]:
        """Yield the name and text of each schema that this one uses, dependencies first."""
        for reference in schema.references or ():
            if reference.name not in seen:
                seen.add(reference.name)
                subject = reference.subject if _context_of(reference.subject) else context + reference.subject
                used = self._client.get_version(subject, reference.version, True, "serialized").schema
                yield from self._references(used, _context_of(subject), seen)
                yield reference.name, used.schema_str or ""


def _context_of(subject: str) -> str:
    return found[0] if (found := _CONTEXT.match(subject)) else ""


@contextmanager
def connected(access: RegistryAccess | None, *, legacy: bool = False) -> Iterator[Registry | None]:
    """Yield a connection to the registry, or None if the job has none."""
    with nullcontext() if access is None else closing(Registry(access, legacy=legacy)) as registry:
        yield registry


@contextmanager
def _translated() -> Iterator[None]:
    from confluent_kafka.schema_registry.error import SchemaRegistryError

    try:
        yield
    except SchemaRegistryError as error:
        status = error.http_status_code
        if error.error_code == SCHEMA_NOT_FOUND:
            raise ValueError("the registry does not have it") from None
        if status >= 500 or status in (408, 429):
            raise RegistryUnavailableError(f"the schema registry responded with status {status}") from None
        remedy = "check basic.auth.user.info" if status in (401, 403) else "check its URL"
        raise RegistryRefusalError(f"the schema registry responded with status {status}; {remedy}") from None
    except Exception as error:  # the client passes on the errors of whichever HTTP library it uses
        if "CERTIFICATE_VERIFY_FAILED" in str(error):
            raise RegistryRefusalError(f"the schema registry is not trusted: {error}; check ssl.ca.location") from None
        raise RegistryUnavailableError(f"the schema registry is unreachable: {error!r}") from None
