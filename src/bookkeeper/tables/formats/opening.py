"""Opens a table in the format that the job's plan names, and refuses a folder that holds the other format.

A `Binding` is what the running job remembers of a table across errors. It has an `identity` once the table was loaded.
"""

from __future__ import annotations

from pyarrow import fs

from ...spark.errors import OptionError
from ...spark.files import locate
from ..failures import BadAccessError
from ..plan import TablePlan
from ..storage.files import Storage
from ..storage.layout import METADATA
from .api import TableFormat
from .binding import Binding

_DELTA_LOG = "_delta_log"
_ICEBERG_HINT = f"{METADATA}/version-hint.text"


def open_format(plan: TablePlan, table: str, binding: Binding) -> TableFormat:
    """Open a table for writing. Raises `OptionError` if its folder already holds a table of the other format.

    The check keeps the job from creating a second table there. So it is skipped once the job has loaded its own.
    """
    opened = open_unchecked(plan, table, binding)
    is_plain_folder = plan.catalog is None  # with a catalog, `table` is a name and not a folder
    is_first_use = binding.identity is None
    if not (is_plain_folder and is_first_use):
        return opened

    # Reuse the table's own access to its folder if it has one. An Iceberg table gets that only when it is loaded.
    folder = opened.storage if plan.format == "delta" else Storage(table)
    try:
        if _has_other_format(folder, plan.format):
            raise OptionError(f"{table} holds a table of another format than {plan.format}; name that format")
    except BaseException:
        opened.close()
        raise
    return opened


def open_unchecked(plan: TablePlan, table: str, binding: Binding) -> TableFormat:
    """Like `open_format`, but do not look for a table of the other format. Imports only the library that it needs."""
    if plan.format == "delta":
        from .delta.table import DeltaFormat

        return DeltaFormat(table, binding)
    try:
        from .iceberg.table import IcebergFormat
    except Exception as error:  # importing PyIceberg reads its configuration
        raise OptionError(f"cannot load PyIceberg; check the file .pyiceberg.yaml: {error}") from None
    return IcebergFormat(table, plan.catalog, binding)


def _has_other_format(storage: Storage, format: str) -> bool:
    """Return whether a folder holds a Delta table although `format` is Iceberg, or the other way round.

    This is the first request to the table's store. So if a remote one fails, the likely cause is a wrong address or
    credential, and `BadAccessError` is raised.
    """
    try:
        if format == "iceberg":
            return _exists(storage, _DELTA_LOG)
        if _exists(storage, _ICEBERG_HINT):
            return True
        # Not every Iceberg table has the hint, but each has metadata files.
        return any(path.endswith(".metadata.json") for path in storage.listing(METADATA))
    except OSError as error:
        place = locate(storage.location)
        if place.is_local:
            raise
        raise BadAccessError.of_store(place.name, error) from error


def _exists(storage: Storage, path: str) -> bool:
    return bool(storage.info(path).type != fs.FileType.NotFound)
