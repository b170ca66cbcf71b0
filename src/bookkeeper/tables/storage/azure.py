"""Gives Arrow, `deltalake` and `obstore` the same account key and endpoint for a table on Azure.

Without a key, each library finds a service principal or a managed identity in the environment.
"""

from __future__ import annotations

import os
import re
from typing import Any
from urllib.parse import urlsplit

from pyarrow import fs

from ...spark.errors import OptionError
from ...spark.files import setting
from ...streams.archive.location import Location

SCHEMES = ("abfs", "abfss")
_AUTHORITY = re.compile(r"([^@:]+)@([a-z0-9]+)\.dfs\.core\.windows\.net")


def _container_and_account(place: Location) -> tuple[str, str]:
    if not (found := _AUTHORITY.fullmatch(place.authority)) or place.query:
        raise OptionError("write a location on Azure as abfss://CONTAINER@ACCOUNT.dfs.core.windows.net/PATH")
    return found[1], found[2]


def storage_options(place: Location) -> dict[str, str]:
    """Return the settings of `deltalake` and `obstore`."""
    name, options = f"fs.azure.account.key.{_container_and_account(place)[1]}.dfs.core.windows.net", {}
    if key := setting(name) or os.environ.get("AZURE_STORAGE_ACCOUNT_KEY"):
        options["azure_storage_account_key"] = key
    if endpoint := os.environ.get("AZURE_STORAGE_ENDPOINT"):
        options |= {"azure_storage_endpoint": endpoint, "allow_http": str(endpoint.startswith("http:"))}
    return options


def open_files(place: Location) -> tuple[fs.FileSystem, str]:
    (container, account), options = _container_and_account(place), storage_options(place)
    arguments: dict[str, Any] = {"account_key": options.get("azure_storage_account_key")}
    if endpoint := options.get("azure_storage_endpoint"):
        scheme, host = urlsplit(endpoint)[:2]
        authority = host.removeprefix(account) if host.startswith(f"{account}.") else host  # Arrow adds the account
        arguments |= {"blob_storage_authority": authority, "blob_storage_scheme": scheme}
        arguments |= {"dfs_storage_authority": authority.replace(".blob.", ".dfs."), "dfs_storage_scheme": scheme}
    return fs.AzureFileSystem(account, **arguments), f"{container}{place.plain_path}".rstrip("/")
