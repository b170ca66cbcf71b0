"""Opens an Iceberg catalog, creates a table in a folder of its own, and finds the other tables in a folder."""

from __future__ import annotations

import re
import threading
import uuid
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from pyiceberg import exceptions
from pyiceberg.catalog import Catalog, load_catalog
from pyiceberg.schema import Schema
from pyiceberg.table import Table

from ....spark.errors import OptionError
from ...failures import BadAccessError, CommitConflictError, DeniedError, TransientError
from ...storage.files import Storage
from ...storage.layout import DATA, METADATA
from ..api import VERSION_KEY
from ..ownership import check_unused_folder
from .folder import FolderCatalog

_CREATING = threading.Lock()
"""A SQL catalog fails if two threads create its own tables, or a namespace, at the same time."""
_PROPERTIES = {
    "format-version": "2",
    "write.metadata.previous-versions-max": "10",
    "write.metadata.delete-after-commit.enabled": "true",
}
_DENIALS = exceptions.UnauthorizedError, exceptions.ForbiddenError, exceptions.OAuthError
_OVERLOADS = exceptions.TooManyRequestsError, exceptions.ServerError, exceptions.ServiceUnavailableError
_UUID = re.compile(rb'(?<!\\)"table-uuid"\s*:\s*"([0-9a-fA-F-]{36})"')
_HEAD_BYTES = 4096
"""Iceberg's libraries write a table's UUID among the first fields."""


def open_catalog(catalog: str | None, table: str) -> Catalog:
    if catalog is None:
        return FolderCatalog(table)
    if "." not in table or "/" in table:
        raise OptionError(f"name the table in the catalog {catalog} as NAMESPACE.TABLE, not {table}")
    try:
        with _CREATING:
            return load_catalog(catalog)
    except Exception as error:
        text = f"cannot load the catalog {catalog}: {error}"
        if _is_overload(error):
            raise TransientError(text) from None
        is_setting = isinstance(error, ValueError | exceptions.NotInstalledError | exceptions.RESTError)
        raise (BadAccessError if is_setting else DeniedError)(text) from None


def _is_overload(error: Exception) -> bool:
    """Return whether a catalog that the job can reach has asked for a retry. AWS Glue throttles with the status 400."""
    response = getattr(error.__cause__, "response", None)
    if response is not None and (response.status_code == 408 or "Throttl" in f"{response.headers}{response.text}"):
        return True
    return isinstance(error, _OVERLOADS) or "database is locked" in str(error)


@contextmanager
def translated(table: str) -> Iterator[None]:
    """Name the table in a catalog's errors, and tell a conflict and a denial from the others."""
    try:
        yield
    except (exceptions.CommitFailedException, exceptions.TableAlreadyExistsError) as error:
        raise CommitConflictError(f"cannot commit to {table}: {error}") from error
    except exceptions.RESTError as error:
        raise (DeniedError if isinstance(error, _DENIALS) else TransientError)(f"table {table}: {error}") from error


def storage_of(table: Table) -> Storage:
    given = table.io.properties.items()
    settings = {key: each for key, each in given if isinstance(each, str | int) and not key.startswith(VERSION_KEY)}
    return Storage(table.metadata.location.rstrip("/"), settings)


def create_table(catalog: Catalog, name: str, schema: Schema) -> Table:
    """Create a table. In a catalog, it gets a new folder if the usual one is in use, as after a rename."""
    if isinstance(catalog, FolderCatalog):
        check_unused_folder(Storage(name), name)
        return catalog.create_table(name, schema, properties=dict(_PROPERTIES))
    with _CREATING:
        _create_missing_namespace(catalog, name.rpartition(".")[0])
    taken = _taken_location(catalog, name, schema)
    try:
        location = taken and f"{taken}-{uuid.uuid4().hex[:12]}"
        return catalog.create_table(name, schema, location, properties=dict(_PROPERTIES))
    except (exceptions.BadRequestError, exceptions.ForbiddenError) as error:
        if taken is None or _is_overload(error):
            raise
        raise OptionError(
            f"the folder {taken} has the files of another table, and the catalog refuses another one for {name} "
            f"({error}); delete those files, or choose another name"
        ) from None


def _create_missing_namespace(catalog: Catalog, namespace: str) -> None:
    """An account that may create tables need not be allowed to create a namespace, or even to look at one."""
    try:
        exists = catalog.namespace_exists(namespace)
    except exceptions.ForbiddenError:
        return
    if not exists:
        with suppress(exceptions.NamespaceAlreadyExistsError):
            catalog.create_namespace(namespace)


def _taken_location(catalog: Catalog, name: str, schema: Schema) -> str | None:
    """Return the folder that a catalog would give a new table, if it has another table's files."""
    try:
        staged = catalog.create_table_transaction(name, schema, properties=dict(_PROPERTIES))._table
    except ValueError as error:  # no warehouse is set
        raise BadAccessError(f"cannot create {name}: {error}; check the catalog's settings") from None
    except (exceptions.RESTError, NotImplementedError) as error:
        if _is_overload(error):
            raise
        return None  # it cannot stage a table, so the job checks the folder once it is known
    storage = storage_of(staged)
    return storage.location if storage.listing(METADATA) or storage.listing(DATA) else None


def table_of(storage: Storage, path: str) -> str | None:
    """Return the UUID in a metadata file, or None if the file is gone or incomplete."""
    with suppress(FileNotFoundError, zlib.error), storage.open(path) as source:
        for size in min(_HEAD_BYTES, source.size()), source.size():
            data = source.read_at(size, 0)
            if found := _UUID.search(zlib.decompressobj(31).decompress(data) if data[:2] == b"\x1f\x8b" else data):
                return found[1].decode().lower()
    return None
