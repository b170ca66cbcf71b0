"""Checks that a client belongs to the cluster that stores a namespace's ledgers.

Segments name their ledgers by id only. A client of another cluster would read, fence and delete unrelated ledgers.

    <namespace>/.cluster    the cluster's instance id, as text

A namespace created by Java or by an earlier release has no such record, so its stored cluster address is checked.
"""

from __future__ import annotations

import asyncio

from ...client.client import BookKeeper
from ...client.store import ClientStore
from ...errors import BookKeeperError, ConfigurationError
from ...metadata import open_driver
from ...metadata.tree import RecordTree
from ...metadata.uri import parse_service_uri
from ..catalog import layout
from ..catalog.namespaces import record_cluster
from ..formats.binding import Binding

PROBE_SECONDS = 10.0


async def check_cluster(client: BookKeeper, tree: RecordTree, path: str, binding: Binding, *, record: bool) -> None:
    """Raise `ConfigurationError` unless the client is connected to the cluster that the namespace at `path` belongs to.
    With `record`, also store the cluster's instance id in the namespace if none is stored yet."""
    actual = await client.context.driver.instance_id()
    node = await tree.get(layout.CLUSTER.below(path), fresh=True)
    expected = node.data.decode(errors="replace") if node else await _bound_id(client, tree, binding, actual)
    if expected != actual:
        raise ConfigurationError(
            f"namespace {path} belongs to the cluster at {binding.service_uri} (instance id {expected}), but the "
            f"client is connected to another cluster, {client.service_uri} (instance id {actual}); connect to the "
            "namespace's cluster, or use a new namespace if that cluster was reinitialised"
        )
    if record and node is None and actual is not None:
        await record_cluster(tree, path, actual)


async def current_uri(metadata: ClientStore, store_uri: str, path: str, binding: Binding) -> str:
    """Return the URI of the cluster of the namespace at `path` in `metadata`.

    A binding names etcd's members as they were when it was written. It yields to a `store_uri` that names another
    member, if that store holds the cluster. On ZooKeeper the binding always decides, as it does in Java.
    """
    given, bound = parse_service_uri(store_uri), parse_service_uri(binding.service_uri)
    if given.scheme == bound.scheme == "etcd" and not set(given.hosts) <= set(bound.hosts):
        recorded = await metadata.tree.get(layout.CLUSTER.below(path), fresh=True)
        if recorded is not None and recorded.data.decode(errors="replace") == await metadata.instance_id():
            return store_uri
    return binding.service_uri


async def _bound_id(client: BookKeeper, tree: RecordTree, binding: Binding, actual: str | None) -> str | None:
    """Return the instance id of the cluster whose address is stored with the namespace."""
    has_address = "://" in client.service_uri  # not if the client was given a driver
    own = Binding.to(client.service_uri) if has_address else Binding("", binding.ledgers_path)
    if own.ledgers_path == binding.ledgers_path and set(own.servers.split(",")) & set(binding.servers.split(",")):
        return actual
    try:
        found = await _probe(client, binding.service_uri)
    except (BookKeeperError, OSError):
        found = None
    if found is not None:
        return found
    if tree is client.context.driver.tree and own.ledgers_path == binding.ledgers_path:
        return actual  # the store has moved, together with the namespace in it
    raise ConfigurationError(
        f"cannot confirm that {client.service_uri} is the namespace's cluster: no cluster responds at "
        f"{binding.service_uri}, the address in its binding; connect with that address"
    )


async def _probe(client: BookKeeper, uri: str) -> str | None:
    driver = open_driver(uri, client.context.runtime, client.context.config)
    try:
        async with asyncio.timeout(PROBE_SECONDS):
            await driver.open()
            return await driver.admin.instance_id()
    finally:
        await driver.close()
