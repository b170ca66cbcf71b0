"""Opens a Delta table's place with `deltalake`, and with `obstore` for the conditional put that Arrow lacks."""

from __future__ import annotations

import re
from functools import cached_property
from typing import Any

from obstore import exceptions, store

from ....spark.errors import OptionError
from ....streams.archive.location import Location
from ...failures import BadAccessError
from ...storage import azure
from ...storage.files import Storage
from ...storage.s3 import S3Folder


class DeltaStore:
    """The settings with which all three libraries reach a table."""

    def __init__(self, place: Location) -> None:
        if not (place.is_local or place.is_s3 or place.scheme in azure.SCHEMES):
            raise OptionError(
                f"a Delta table must be in a folder, on S3 or on Azure, not at {place.name}; "
                "use --format iceberg with a catalog there"
            )
        if place.is_local and re.search(r"%[0-9A-Fa-f]{2}", place.name):
            raise OptionError(f"Delta's libraries would decode the % in {place.name}; choose another folder")
        if place.is_s3:
            try:
                place = S3Folder(place).resolved()
            except OSError as error:
                raise BadAccessError.of_store(place.name, error) from error
        self.name, self.is_local, self._place = place.name, place.is_local, place
        self.storage = Storage(place.name if place.is_local else str(place))

    def options(self) -> dict[str, str]:
        """Return the settings of `deltalake`, which change when temporary credentials are renewed."""
        if self.storage.s3 is not None:
            return self.storage.s3.delta_options()
        return {} if self.is_local else azure.storage_options(self._place)

    @cached_property
    def _target(self) -> Any:
        if self.is_local:
            return store.LocalStore(self.name)
        prefix = self._place.plain_path.strip("/")
        if self.storage.s3 is not None:
            return store.S3Store(prefix=prefix, **self.storage.s3.bucket.obstore_arguments())
        options: Any = self.options()
        client: Any = {"allow_http": options.pop("allow_http")} if "allow_http" in options else None
        container, _, host = self._place.authority.partition("@")
        options["account_name"] = host.partition(".")[0]
        return store.AzureStore(container, prefix=prefix, config=options, client_options=client)

    def create(self, path: str, data: bytes) -> bool:
        """Write a file atomically, unless it exists. Returns whether this call has created it."""
        try:
            self._target.put(path, data, mode="create")
        except exceptions.AlreadyExistsError:
            return False
        except exceptions.BaseError as error:
            raise OSError(str(error).partition("\n")[0]) from error
        return True
