"""The HTTP API deletes a stream's ledger only when told to."""

from bookkeeper.metadata.ledger_metadata import STREAM_MARK
from tests.support.http import ask

from .test_api import API, api  # noqa: F401


async def test_a_streams_ledger_needs_ignore_stream(api):  # noqa: F811
    shape = {"ensemble_size": 1, "write_quorum": 1, "ack_quorum": 1}
    async with api.bk.create_ledger(**shape, custom_metadata={STREAM_MARK: b"mark"}) as ledger:
        await ledger.append(b"record")
    path = f"{API}/ledger/delete?ledger_id={ledger.id}"
    assert (await ask(api.port, path, "DELETE")).status == 409
    assert await api.json(f"{API}/ledger/list") == {str(ledger.id): None}
    assert (await ask(api.port, f"{path}&ignore_stream=true", "DELETE")).status == 200
    assert await api.json(f"{API}/ledger/list") == {}
