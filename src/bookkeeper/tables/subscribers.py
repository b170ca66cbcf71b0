"""Names a table's subscriber, which is all that the cluster knows of the table.

The name derives from the table's identity, which a move or a rename keeps. It also lists the omitted fields, so that a
table which replaces this one does not store them by oversight. A name that the user has chosen stays as it is.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import quote, unquote

from .. import Namespace
from ..errors import StreamNotFoundError
from ..metadata.stores.records.store import RoleRefused
from ..spark.errors import OptionError
from .table import Table

_NAME = re.compile(r"(table-[0-9a-f]{12})(?:\+omit=(.+))?")


class _Name(NamedTuple):
    table: str
    omitted: Collection[str] = ()

    def __str__(self) -> str:
        fields = ",".join(quote(each, safe="") for each in sorted(self.omitted))
        return f"{self.table}+omit={fields}" if fields else self.table


def _parsed(name: str) -> _Name | None:
    if (found := _NAME.fullmatch(name)) is None:
        return None
    return _Name(found[1], [unquote(each) for each in found[2].split(",")] if found[2] else ())


def subscriber_of(table: Table) -> str:
    """Return the name for a table whose user has chosen none in this run."""
    identity = table.format.binding.identity
    assert identity is not None
    name = table.state.subscriber or f"table-{hashlib.sha256(identity.encode()).hexdigest()[:12]}"
    parsed = _parsed(name)
    return name if parsed is None else str(_Name(parsed.table, table.omitted()))


async def take_over(namespace: Namespace, name: str, stream: str) -> None:
    """Give a subscriber the position that it has under a name with other omitted fields, and delete that name."""
    if (own := _parsed(name)) is None:
        return
    with suppress(RoleRefused, StreamNotFoundError):  # planning reports both
        subscriptions = namespace.subscriptions(stream)
        positions = await subscriptions.list()
        for other, position in positions.items():
            parsed = _parsed(other)
            if other != name and parsed is not None and parsed.table == own.table:
                if name not in positions and position is not None:
                    await subscriptions.commit(name, position.tagged(None))
                await subscriptions.delete(other)


def check_other_tables(table: Table, subscribers: Iterable[str], stored: Collection[str]) -> None:
    """Raise `OptionError` if a new table would store what another table of its source omits, unless it is `stored`."""
    own = _parsed(subscriber_of(table))
    for name in sorted(subscribers):
        other = _parsed(name)
        if other is None or (own is not None and other.table == own.table):
            continue
        if fields := ",".join(sorted(set(other.omitted).difference(table.omitted(), stored))):
            raise OptionError(
                f"another table of this source, whose subscriber is {name}, omits {fields}; pass --omit '{fields}' for "
                f"the new table {table.format.name} too, or --stop-omitting '{fields}' to store that"
            )
        table.notify(
            f"its source also has the subscriber {name} of another table; if that table was dropped, delete the "
            "subscriber, or it holds back retention"
        )
