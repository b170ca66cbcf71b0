"""Opens a namespace: parses its address, then finds and connects to the cluster with its ledgers (spec streams §2)."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from dataclasses import replace

from ..client.client import BookKeeper, connect
from ..client.opening import Opening
from ..client.store import ClientStore, OwnerLoop
from ..config import ClientConfiguration
from ..errors import ConfigurationError, NamespaceNotBoundError, StreamConflictError
from ..metadata import open_driver
from ..metadata.tree import RecordTree, check_path
from ..metadata.uri import configured_service_uri
from ..runtime import Runtime
from ..runtime.real import RealRuntime
from ..security.profiles import ProfilePath, settings_of
from ..streams.archive.allowed import AllowedArchives
from ..streams.catalog.namespaces import bind, resolve
from ..streams.formats.binding import Binding, decode_binding, encode_binding
from ..streams.ledgers import Replication
from ..streams.namespaces.address import namespace_address, parse_namespace
from ..streams.namespaces.cluster import check_cluster, current_uri
from ..streams.settings import SettingsRecord
from .namespace import Namespace


def open_namespace(
    where: str,
    *,
    client: BookKeeper | None = None,
    create: bool = False,
    ledgers: str | None = None,
    replication: Replication | None = None,
    client_id: str | None = None,
    profile: ProfilePath | None = None,
    config: ClientConfiguration | None = None,
    runtime: Runtime | None = None,
) -> Opening[Namespace]:
    """Open a namespace of streams. Await the result or use it in `async with`.

    - `where`: an address such as `distributedlog://zk1:2181/orders`, or with `client` a path in the client's metadata
      store, such as `/orders`.
    - `client`: a connected client of the namespace's cluster, which stays open. Default: a new client.
    - `create`: create the namespace if it does not exist.
    - `ledgers`: the metadata service URI of the cluster for a new namespace. Default: the client's, or for SQLite and
      memory the namespace's own store.
    - `replication`: the quorums of new segments and the password of all segments. Default: the stored policies, else
      3/3/2.
    - `client_id`: the owner name that other clients see. Default: the host name.
    - `profile`: a file from `bookkeeper profile create`, which replaces `config`. `where` can then be a path.
    - `config`: settings for the new client and for the connection to the namespace's store.

    Raises `ConfigurationError`, also for a client of another cluster; `NamespaceNotBoundError`, `StreamMetadataError`,
    and connection errors.
    """
    if profile is not None:
        config = settings_of(ClientConfiguration, profile, config)
        if client is None and where.startswith("/"):
            where = namespace_address(configured_service_uri(config), where)
    return Opening(
        _open(where, client, create, ledgers, replication, client_id, config, runtime or RealRuntime()),
        "open_namespace",
    )


async def _open(
    where: str,
    client: BookKeeper | None,
    create: bool,
    ledgers: str | None,
    replication: Replication | None,
    client_id: str | None,
    config: ClientConfiguration | None,
    runtime: Runtime,
) -> Namespace:
    async with AsyncExitStack() as opened:
        if client is not None and where.startswith("/"):
            tree, path, default = client.context.driver.tree, check_path(where), client.service_uri
        else:
            if where.startswith("/"):
                raise ConfigurationError(
                    f"namespace {where!r} is a path: pass a client too, or use a distributedlog:// address"
                )
            address = parse_namespace(where)
            config = config or ClientConfiguration()
            store = ClientStore(
                runtime, open_driver(address.store, runtime, config), _here(), address.store, config.metadataTimeoutSec
            )
            opened.push_async_callback(store.close)
            await store.open()
            tree, path = store.tree, address.path
            default = "" if address.backend == "bk" else address.store
            default = client.service_uri if client is not None else default
        bound_at, binding = await _binding(tree, path, create=create, ledgers=ledgers or default)
        if client is None:
            uri = await current_uri(store, address.store, bound_at, binding)
            client = await opened.enter_async_context(connect(uri, config=config, runtime=runtime))
        await check_cluster(client, tree, bound_at, binding, record=create)
        owned = AsyncExitStack()
        namespace = Namespace(client, tree, path, replication, client_id, owned, federated=binding.federated)
        await namespace.context.gate.try_enter()
        owned.push_async_exit(opened.pop_all())
        return namespace


def _here() -> OwnerLoop:
    owner = OwnerLoop()
    owner.loop = asyncio.get_running_loop()
    return owner


async def _binding(tree: RecordTree, path: str, *, create: bool, ledgers: str) -> tuple[str, Binding]:
    try:
        bound = await resolve(tree, path)
        found = decode_binding(bound.data)
        return bound.path, found if bound.path == path else replace(found, federated=False)  # a part of it is not
    except NamespaceNotBoundError:
        if not create:
            raise
    if not ledgers:
        raise ConfigurationError(
            f"cannot create namespace {path}: pass the cluster for its ledgers as client or ledgers"
        )
    binding = Binding.to(ledgers)
    is_new = await tree.get(path, fresh=True) is None  # an unbound namespace may still have streams
    await bind(tree, path, encode_binding(binding))
    if is_new:
        with suppress(StreamConflictError):  # another client creates it too
            await SettingsRecord(tree, path).enable_merging()
        await AllowedArchives(tree, path).start_list()
    return path, binding
