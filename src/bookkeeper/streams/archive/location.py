"""The parser of storage addresses, and the Arrow file system behind each.

A resolved address includes the S3 endpoint and region, so a reader without a Spark session can open it. Credentials
are looked up at every open and never added to an address, because addresses are stored in the metadata.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from posixpath import normpath
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl, quote, unquote, urlencode

from ...errors import ConfigurationError

if TYPE_CHECKING:  # only `Location.open` needs it
    from pyarrow import fs

Setting = Callable[[str], str | None]
"""Looks up a Hadoop setting, such as `fs.s3a.endpoint`."""

SCHEMES = ("file", "s3", "s3a", "hdfs")
ARROW_SCHEMES = ("viewfs", "gs", "gcs", "abfs", "abfss")
"""Passed to Arrow unchanged: existing archives may use them."""

_URI = re.compile(r"([A-Za-z][\w+.-]+):(?://([^/?]*)|(?=/))(.*?)(?:\?(\w+=.*))?", re.DOTALL)
_AWS_REGION = re.compile(r"[.-]([a-z]{2}(?:-gov|-iso[a-z]?)?-[a-z]+-\d+)\.(?:vpce\.)?amazonaws\.com(?:\.cn)?(?::\d+)?$")
"""The region in a regional, dual-stack, FIPS or VPC endpoint."""

_SECRET_OPTIONS = frozenset({"access_key", "secret_key", "session_token", "sig"})
"""The last is the signature of Azure's shared access tokens."""


class LocationError(ConfigurationError):
    """A storage address is malformed, unsupported or cannot be opened."""


@dataclass(frozen=True)
class Location:
    """A local path (empty `scheme`) or a URI. The path of a URI is percent-encoded."""

    scheme: str
    authority: str
    path: str
    query: str = ""

    @classmethod
    def parse(cls, address: str, setting: Setting | None = None) -> Location:
        """Parse a path or URI into an absolute location that any process can use. Raises `LocationError`."""
        match = _URI.fullmatch(address)
        if match is None:
            if not address or address.lower().startswith(tuple(f"{scheme}:" for scheme in SCHEMES)):
                raise LocationError(f"malformed location {address!r}: use a path or a URI such as s3://bucket/path")
            return cls("", "", str(Path(address).absolute()))
        found = cls(match[1].lower(), match[2] or "", match[3], match[4] or "")
        if found.scheme not in (*SCHEMES, *ARROW_SCHEMES):
            raise LocationError(f"unsupported location {found.name}: use a path, file:, s3://, s3a:// or hdfs://")
        if found.scheme == "file" and (found.authority not in ("", "localhost") or not found.path):
            raise LocationError(f"malformed location {address}: write file:///absolute/path")
        if not found.is_s3:
            return found
        if not found.host:
            raise LocationError(f"the location {found.name} names no bucket: write s3://bucket/path")
        return found._with_endpoint(setting)

    def __str__(self) -> str:
        if not self.scheme:
            return self.path
        return f"{self.scheme}://{self.authority}{self.path}{'?' if self.query else ''}{self.query}"

    @property
    def is_local(self) -> bool:
        return self.scheme in ("", "file")

    @property
    def is_s3(self) -> bool:
        return self.scheme in ("s3", "s3a")

    @property
    def host(self) -> str:
        """The authority part of the URI (a host or bucket name), without any S3 credentials."""
        return self.authority.rpartition("@")[2] if self.is_s3 else self.authority

    @property
    def plain_path(self) -> str:
        return unquote(self.path) if self.scheme else self.path

    @property
    def name(self) -> str:
        """The canonical spelling of the address, without options or credentials."""
        if self.is_local:
            return normpath(self.plain_path)
        return f"{'s3' if self.is_s3 else self.scheme}://{self.host}{self.plain_path}"

    @property
    def hadoop(self) -> str:
        """This location as a Hadoop URI for Spark's file readers and writers: no query options or percent-encoding."""
        if self.is_local:
            return f"file://{self.plain_path}"
        return f"{self.scheme}://{self.host}{self.plain_path}"

    @property
    def has_credentials(self) -> bool:
        user = self.authority.rpartition("@")[0]
        return ":" in user or not _SECRET_OPTIONS.isdisjoint(dict(parse_qsl(self.query)))

    def contains(self, other: Location) -> bool:
        """Return whether `other` is this directory or lies below it, in the same store and with the same options."""
        own = [part for part in self.plain_path.split("/") if part]
        parts = [part for part in other.plain_path.split("/") if part]
        is_below = parts[: len(own)] == own and ".." not in parts[len(own) :]
        return is_below and self._store == other._store

    @property
    def _store(self) -> tuple[str, str, list[tuple[str, str]]]:
        """All but the path that decides what `open` connects to."""
        if self.is_local:
            return "", "", []
        options = sorted(parse_qsl(self.query, keep_blank_values=True), key=lambda option: option[0])
        return "s3" if self.is_s3 else self.scheme, self.authority, options

    def join(self, name: str) -> Location:
        """Return the location of `name` inside this directory. The name is not percent-encoded."""
        return replace(self, path=f"{self.path.removesuffix('/')}/{name}")

    def at(self, path: str) -> Location:
        """Return the location of a path in this location's Arrow file system."""
        if self.is_local:
            return Location("", "", path)
        below_bucket = path if path.startswith("/") else "/" + path.partition("/")[2]
        return replace(self, path=quote(below_bucket))

    def open(self, setting: Setting | None = None) -> tuple[fs.FileSystem, str]:
        """Return the file system and the path in it. Raises `LocationError`."""
        import pyarrow as pa
        from pyarrow import fs

        if self.is_local:
            return fs.LocalFileSystem(), self.plain_path.rstrip("/") or "/"
        uri = replace(self, scheme="s3" if self.is_s3 else self.scheme, path=quote(self.plain_path))
        try:
            files, path = fs.FileSystem.from_uri(str(uri))
            if self.is_s3 and "@" not in self.authority and (credentials := self.hadoop_credentials(setting)):
                files = fs.S3FileSystem(**{**self._s3_arguments(), "region": files.region, **credentials})
        except (pa.ArrowException, OSError, TypeError) as error:
            hint = "; HDFS needs libhdfs, HADOOP_HOME and CLASSPATH on every machine" if self.scheme == "hdfs" else ""
            raise LocationError(f"cannot open the location {self.name}: {error}{hint}") from error
        return files, path.rstrip("/")

    def _s3_setting(self, setting: Setting | None, key: str) -> str | None:
        if setting is None:
            return None
        return setting(f"fs.s3a.bucket.{self.host}.{key}") or setting(f"fs.s3a.{key}")

    def _with_endpoint(self, setting: Setting | None) -> Location:
        given, options = dict(parse_qsl(self.query)), {}
        if "endpoint_override" in given:
            return self
        if endpoint := self._s3_setting(setting, "endpoint"):
            scheme, _, host = endpoint.rstrip("/").rpartition("://")
            plain = (self._s3_setting(setting, "connection.ssl.enabled") or "").lower() == "false"
            if not re.fullmatch(r"s3([.-][a-z]{2}-[a-z]+-\d)?\.amazonaws\.com", host):  # Arrow finds these itself
                options = {"endpoint_override": host, "scheme": scheme or ("http" if plain else "https")}
                options["region"] = named[1] if (named := _AWS_REGION.search(host.lower())) else "us-east-1"
        if region := self._s3_setting(setting, "endpoint.region"):
            options["region"] = region
        return replace(self, query=urlencode(options | given, safe=":"))

    def _s3_arguments(self) -> dict[str, Any]:
        return {key: {"true": True, "false": False}.get(value, value) for key, value in parse_qsl(self.query)}

    def hadoop_credentials(self, setting: Setting | None) -> dict[str, Any]:
        """Return the S3 credentials in Hadoop's settings; empty to let the AWS SDK find them."""
        provider = self._s3_setting(setting, "aws.credentials.provider") or ""
        if provider.strip().endswith("AnonymousAWSCredentialsProvider") and "," not in provider:
            return {"anonymous": True}
        access, secret = (self._s3_setting(setting, key) for key in ("access.key", "secret.key"))
        if bool(access) != bool(secret):
            raise LocationError(f"the location {self.name} needs both fs.s3a.access.key and fs.s3a.secret.key")
        token = self._s3_setting(setting, "session.token") or None
        return {"access_key": access, "secret_key": secret, "session_token": token} if access else {}
