"""What all operations on a namespace's streams share: its connections, and loading a stream by its name."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AsyncExitStack
from functools import cached_property
from types import TracebackType
from typing import Self

from ...client.client import BookKeeper
from ...errors import (
    StreamNotFoundError,
)
from ...metadata.tree import RecordTree
from ..context import NamespaceContext
from ..guards import Guards
from ..ledgers import Replication
from ..restore_gate import RollForward
from ..stream import Stream

Columns = str | Mapping[str, str]
"""Names and Spark SQL types: `"id bigint, note string"` or `{"id": "bigint", "note": "string"}`."""


class StreamsBase:
    """An open namespace, without any operations on its streams."""

    def __init__(
        self,
        client: BookKeeper,
        tree: RecordTree,
        path: str,
        replication: Replication | None,
        client_id: str | None,
        opened: AsyncExitStack,
        *,
        federated: bool = False,
    ) -> None:
        """Wrap connections that are open already.

        - `client`: the client of the cluster that stores the ledgers.
        - `tree`, `path`: the metadata store that holds the namespace, and the namespace's path in it.
        - `replication`: the ensemble size and quorums of new ledgers, or None for those of the stored policies.
        - `client_id`: the name under which this client holds locks, or None for the host's name.
        - `opened`: the connections that this object owns, and that `close` closes.
        - `federated`: whether DistributedLog has split the namespace into subnamespaces. It is then read-only.
        """
        self.path = path
        """The namespace's path in its metadata store."""
        roll_forward = self._roller()  # after a restore of the metadata, gets back what was written since the backup
        self.context = NamespaceContext(client, tree, path, replication, client_id, federated, roll_forward)
        self._opened = opened
        self._closed = False

    def _roller(self) -> RollForward | None:
        """Return the function that rolls a restored store forward. It needs topics, so `Namespace` provides it."""
        return None

    @cached_property
    def _guards(self) -> Guards:
        """The checks that protect Kafka's topics from operations on streams. These defaults allow everything."""
        return Guards()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the metadata session, and the client unless it was passed in. Close writers first. Idempotent."""
        self._closed = True
        await self._opened.aclose()

    def __repr__(self) -> str:
        return f"<Namespace {self.path}>"

    @property
    def client(self) -> BookKeeper:
        """The client of the cluster that stores the ledgers."""
        return self.context.client

    async def _stream(self, name: str) -> Stream:
        return await Stream.load(self.context, name)

    async def _stream_with_advice(self, name: str) -> Stream:
        """Load a stream. If it does not exist, the error also says whether a topic of that name may be meant."""
        try:
            return await self._stream(name)
        except StreamNotFoundError as error:
            advice = await self._guards.advice(name)
            if advice:
                raise StreamNotFoundError(f"{error}: {advice}") from None
            raise

    async def _writable(self, name: str) -> Stream:
        """Load a stream in order to change it. Raises `Unsupported` in a federated namespace, which is read-only."""
        self.context.check_writable()
        return await self._stream(name)
