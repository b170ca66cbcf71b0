"""Opens a Delta table's place with `deltalake`, and with `obstore` for the conditional put that Arrow lacks."""

from __future__ import annotations

from functools import cached_property
from typing import Any
from urllib.parse import parse_qsl

from obstore import exceptions, store

from ....streams.archive.location import Location
from ...errors import OptionError
from ...files import setting


class DeltaStore:
    """The settings with which both libraries reach a table. They find missing ones in the environment."""

    def __init__(self, place: Location) -> None:
        if not (place.is_local or place.is_s3):
            raise OptionError(f"a Delta table must be in a folder or on S3, not at {place.name}")
        self.name, self.is_local = place.name, place.is_local
        self.options = _s3_options(place) if place.is_s3 else {}

    @cached_property
    def _target(self) -> Any:
        if self.is_local:
            return store.LocalStore(self.name)
        options: Any = dict(self.options)
        client: Any = {"allow_http": options.pop("allow_http")} if "allow_http" in options else None
        bucket, _, prefix = self.name.removeprefix("s3://").partition("/")
        return store.S3Store(bucket, prefix=prefix, config=options, client_options=client)

    def create(self, path: str, data: bytes) -> bool:
        """Write a file atomically, unless it exists. Returns whether this call has created it."""
        try:
            self._target.put(path, data, mode="create")
        except exceptions.AlreadyExistsError:
            return False
        except exceptions.BaseError as error:
            raise OSError(str(error).partition("\n")[0]) from error
        return True


def _s3_options(place: Location) -> dict[str, str]:
    query, options = dict(parse_qsl(place.query)), {}
    for ours, theirs in (
        ("access.key", "access_key_id"),
        ("secret.key", "secret_access_key"),
        ("session.token", "session_token"),
    ):
        if value := setting(f"fs.s3a.bucket.{place.host}.{ours}") or setting(f"fs.s3a.{ours}"):
            options[f"aws_{theirs}"] = value
    if "region" in query:
        options["aws_region"] = query["region"]
    if "endpoint_override" in query:
        scheme = query.get("scheme", "https")
        options |= {"aws_endpoint_url": f"{scheme}://{query['endpoint_override']}", "allow_http": str(scheme == "http")}
    return options
