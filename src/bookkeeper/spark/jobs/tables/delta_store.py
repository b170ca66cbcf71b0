"""Opens a Delta table's place with `deltalake`, and with `obstore` for the conditional put that Arrow lacks."""

from __future__ import annotations

from functools import cached_property
from typing import Any
from urllib.parse import parse_qsl

from obstore import exceptions, store

from ....streams.archive.location import Location
from ...errors import OptionError
from ...files import setting
from . import azure


class DeltaStore:
    """The settings with which both libraries reach a table. They find missing ones in the environment."""

    def __init__(self, place: Location) -> None:
        if not (place.is_local or place.is_s3 or place.scheme in azure.SCHEMES):
            raise OptionError(
                f"a Delta table must be in a folder, on S3 or on Azure, not at {place.name}; "
                "use --format iceberg with a catalog there"
            )
        self.name, self.is_local, self._place = place.name, place.is_local, place
        self.options = {} if place.is_local else _s3_options(place) if place.is_s3 else azure.storage_options(place)

    @cached_property
    def _target(self) -> Any:
        if self.is_local:
            return store.LocalStore(self.name)
        options: Any = dict(self.options)
        client: Any = {"allow_http": options.pop("allow_http")} if "allow_http" in options else None
        kind: Any = store.S3Store if self._place.is_s3 else store.AzureStore
        if not self._place.is_s3:
            options["account_name"] = self._place.authority.partition("@")[2].partition(".")[0]
        container, prefix = self._place.host.partition("@")[0], self._place.plain_path.strip("/")
        return kind(container, prefix=prefix, config=options, client_options=client)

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
