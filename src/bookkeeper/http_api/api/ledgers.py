"""The `/api/v1/ledger/` endpoints, which list, read and delete ledgers (spec autorecovery-admin §9.2, §9.3)."""

from __future__ import annotations

import base64
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from dataclasses import replace
from typing import Any

from ...errors import UnsafeOperationError
from ...metadata.formats.ledger import serialize
from ...metadata.ledger_metadata import LedgerMetadata
from ...types import LedgerState
from ...web.messages import Handler, Reply, Request, as_json, only, text
from .access import Access

LEDGERS_PER_PAGE = 100
ENTRIES_PER_PAGE = 1000

NOT_GET = text("Not found method. Should be GET method", 404)


def described(record: LedgerMetadata) -> dict[str, Any]:
    """Convert ledger metadata to the JSON object of Java's HTTP API, without the password."""
    closed = record.state is LedgerState.CLOSED
    return {
        "ledgerId": record.ledger_id,
        "metadataFormatVersion": record.format_version,
        "ensembleSize": record.ensemble_size,
        "writeQuorumSize": record.write_quorum,
        "ackQuorumSize": record.ack_quorum,
        "state": record.state.name,
        "length": record.length,
        "lastEntryId": record.last_entry_id,
        "ctime": record.ctime,
        "digestType": record.digest_type.value if record.digest_type else None,
        "customMetadata": {
            key: base64.b64encode(value).decode("ascii") for key, value in record.custom_metadata.items()
        },
        "closed": closed,
        "allEnsembles": {
            str(first): [{"id": member} for member in members] for first, members in record.ensembles.items()
        },
        "ctoken": record.ctoken,
    }


def _serialized(record: LedgerMetadata) -> str:
    """Return ledger metadata in its stored format, with the password removed."""
    return serialize(replace(record, password=b"") if record.password else record).decode("utf-8", "replace")


class LedgerEndpoints:
    """Serves the endpoints that list, read and delete ledgers."""

    def __init__(self, access: Access) -> None:
        self._access = access

    def handlers(self) -> Mapping[str, Handler]:
        """Return the request handlers by URL path."""
        return {
            "/api/v1/ledger/delete": only("DELETE", self.delete),
            "/api/v1/ledger/list": only("GET", self.list),
            "/api/v1/ledger/metadata": self.metadata,
            "/api/v1/ledger/read": self.read,
        }

    async def delete(self, request: Request) -> Reply:
        if "ledger_id" not in request.parameters:
            return text("Not ledger found. Should provide ledger_id=<id>", 404)
        ledger_id = request.integer("ledger_id")
        client = (await self._access.admin()).client
        try:
            await client.delete_ledger(ledger_id, ignore_stream=request.flag("ignore_stream"))
        except UnsafeOperationError as error:
            return text(str(error), 409)
        return as_json(f"Deleted ledger: {ledger_id}")

    async def list(self, request: Request) -> Reply:
        if not request.flag("print_metadata"):
            found = [str(each.ledger_id) async for each in (await self._access.admin()).ledgers.scan()]
            return as_json(dict.fromkeys(found))
        page = request.integer("page", -1, minimum=-1)
        decoded = request.flag("decode_meta")
        shown = {}
        async with aclosing(self._page(page)) as ledgers:
            async for record in ledgers:
                value = described(record) if decoded else _serialized(record)
                shown[str(record.ledger_id)] = value
        return as_json(shown)

    async def _page(self, page: int) -> AsyncGenerator[LedgerMetadata, None]:
        """Yield one page of ledgers, or all if `page` is not positive. As in Java, page 1 is one ledger short."""
        number = 0
        async with aclosing((await self._access.admin()).ledgers.scan(metadata=True)) as found:
            async for each in found:
                number += 1
                if page > 0 and number >= page * LEDGERS_PER_PAGE:
                    return
                wanted = page <= 0 or number >= (page - 1) * LEDGERS_PER_PAGE
                if wanted and each.metadata is not None:
                    yield each.metadata

    async def metadata(self, request: Request) -> Reply:
        if request.method != "GET" or "ledger_id" not in request.parameters:
            return NOT_GET
        ledger_id = request.integer("ledger_id")
        record = await (await self._access.admin()).ledgers.metadata(ledger_id)
        return as_json({str(ledger_id): described(record)})

    async def read(self, request: Request) -> Reply:
        given = request.parameters
        if request.method != "GET" or "ledger_id" not in given:
            return text("Not found method. Should be GET method, with ledger_id provided", 404)
        start, end = request.integer("start_entry_id"), request.integer("end_entry_id", -1, minimum=-1)
        page = request.integer("page", -1, minimum=-1)
        if page > 0 and ("start_entry_id" in given or "end_entry_id" in given):
            shown = given.get("start_entry_id", "-1"), given.get("end_entry_id", "-1")
            return text(
                f"parameter for start_entry_id: {shown[0]} and end_entry_id: {shown[1]} conflict with page={page}", 500
            )
        found = {}
        client = (await self._access.admin()).client
        async with client.open_ledger_as_admin(request.integer("ledger_id")) as reader:
            last = reader.last_add_confirmed
            if page > 0:
                found["Entries for page: "] = str(page)
                start, end = (page - 1) * ENTRIES_PER_PAGE, page * ENTRIES_PER_PAGE - 1
            end = min(end, last) if end >= 0 else last
            if start <= end:
                async with aclosing(reader.entries(start, end)) as entries:
                    async for entry in entries:
                        found[str(entry.entry_id)] = bytes(entry.data).decode("ascii", "replace")
        return as_json(found)
