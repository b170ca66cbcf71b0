"""Lets the offload job ask the running brokers whether they can open a file (spec streams §18.3).

    <namespace>/.offload/.checks/request-<number>                        the file's index record
    <namespace>/.offload/.checks/request-<number>.<node id>.<number>     the broker's error; empty if it has none

A broker has its own packages, mounts and credentials, so only its attempt shows that consumers can still get a segment
once its ledger is deleted. All these records are ephemeral.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing, suppress

from ..errors import BookKeeperError, StreamError
from ..metadata.tree import EphemeralNode
from ..streams.archive import ArchiveError
from ..streams.archive.reading import read_identity
from ..streams.brokers import registered_brokers
from ..streams.catalog import layout
from ..streams.catalog.offloads import Offloaded, decode_offloaded, encode_offloaded
from ..streams.context import NamespaceContext

RESPONSE_SECONDS = 30.0
"""Allows for a broker that first imports pyarrow on a busy machine."""

POLL_SECONDS = 0.05
MAX_ERROR_BYTES = 2000


def _directory(context: NamespaceContext) -> str:
    return f"{layout.OFFLOAD_INDEXES.below(context.path)}/.checks"


async def ask_brokers(context: NamespaceContext, copy: Offloaded) -> None:
    """Raise `ArchiveError` unless every running broker confirms that it can open a copy's file."""
    tree, directory = context.tree, _directory(context)
    if not (waiting := set(await registered_brokers(tree, context.path))):
        return
    await tree.make(directory)
    request = await tree.create_ephemeral(directory, lambda _: "request-", encode_offloaded(copy))
    deadline = context.runtime.now() + RESPONSE_SECONDS
    try:
        while waiting and context.runtime.now() < deadline:
            await asyncio.sleep(POLL_SECONDS)
            for node_id, error in (await _responses(context, request.path)).items():
                if error:
                    raise ArchiveError(f"broker {node_id} cannot serve the offloaded records: {error}")
                waiting.discard(node_id)
            waiting.intersection_update(await registered_brokers(tree, context.path))
    finally:
        await request.release()
    if waiting:
        raise ArchiveError(
            f"broker {min(waiting)} did not confirm within {RESPONSE_SECONDS:g} s that it can open {copy.uri}: it "
            "cannot reach that store, or runs release 0.7.0 or earlier"
        )


async def _responses(context: NamespaceContext, request: str) -> dict[int, str]:
    """Return the error of each broker that has responded, by node id."""
    directory = _directory(context)
    listing = await context.tree.children(directory, fresh=True)
    paths = [f"{directory}/{name}" for name in (listing.names if listing else ())]
    paths = [path for path in paths if path.startswith(f"{request}.")]
    nodes = zip(paths, await context.tree.get_many(paths), strict=True)
    return {int(path.split(".")[-2]): node.data.decode(errors="replace") for path, node in nodes if node is not None}


async def respond_to_checks(context: NamespaceContext, node_id: Callable[[], int]) -> None:
    """Respond to each request under the broker's current id, until cancelled. Raises the errors of the store."""
    await context.start_archive_list()
    responses: dict[str, EphemeralNode] = {}
    try:
        async with aclosing(context.tree.watch_children(_directory(context))) as listings:
            async for listing in listings:
                requests = [name for name in (listing.names if listing else ()) if "." not in name]
                for name in [name for name, own in responses.items() if name not in requests or own.lost.is_set()]:
                    await responses.pop(name).release()
                for name in requests:
                    if name not in responses:
                        responses[name] = await _respond(context, node_id(), name)
    finally:
        for response in responses.values():
            with suppress(BookKeeperError):  # it ends with the session
                await response.release()


async def _respond(context: NamespaceContext, node_id: int, request: str) -> EphemeralNode:
    directory = _directory(context)
    path = f"{directory}/{request}"
    node = await context.tree.get(path, fresh=True)
    problem = ""
    try:
        copy = decode_offloaded(b"" if node is None else node.data, path)
        await context.archives.check(copy.uri)
        await read_identity(context.runtime, copy)
    except StreamError as error:
        problem = " ".join(str(error).split())
    data = problem.encode(errors="replace")[:MAX_ERROR_BYTES]
    return await context.tree.create_ephemeral(directory, lambda _: f"{request}.{node_id}.", data)
