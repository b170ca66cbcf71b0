"""Backs up and restores stream namespaces.

No store offers a snapshot through its driver, and a busy namespace is never at rest. So each stream is copied on its
own (`stream_copy`), and the other nodes are read in an order that makes any combination safe:

1. The topic list precedes the streams, so each partition in it exists. Later partitions are left out.
2. A second round lists the streams again and copies the new names, because a listing can miss a stream that is renamed.
   Further rounds follow while streams vanish or their topics change.
3. Sinks follow the streams, so no stream has a batch that its marker lacks, and no published ledger is still staged.
   While markers change, a few rounds copy the streams again that have gained segments.
4. Counters and other shared nodes come last, so they are at least as new as every stream.

A restore rewrites what depends on the store: the address in the binding (the record that links a namespace to its
cluster), and the id of a stream in the names of its retention and offload records. The binding is written last, so a
bound namespace is always complete.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable, Collection, Sequence
from itertools import count
from urllib.parse import unquote

from ...errors import ServiceUnavailable, StreamMetadataError
from ...metadata.cluster_state.backup_file import BackupError, TreeNode
from ...metadata.tree import Node, RecordTree, parent_of
from ...metadata.uri import parse_service_uri
from ...runtime.concurrency import AT_ONCE, gather_bounded
from ...streams.catalog import layout
from ...streams.catalog.namespaces import bind
from ...streams.catalog.naming import is_reserved
from ...streams.catalog.paths import RENAMING, LogPaths
from ...streams.catalog.records import create_if_missing
from ...streams.catalog.restores import create_records
from ...streams.formats.binding import HEAD, Binding, decode_binding
from ...streams.formats.sink_marker import State as PublishState
from ...streams.formats.sink_marker import decode_marker
from ...streams.namespaces.discovery import find_namespaces, is_bound, is_stream_root, list_children
from ...streams.namespaces.federation import PARTS
from ...topics.parts import copy_list, is_head, parts_directory
from ...topics.topic import DIRECTORY, Topic, same_but_for_leaders
from ...topics.topic_list import topics_in
from .stream_copy import ATTEMPTS, Nodes, OnOpen, StreamCopy, child_paths, read_nodes

ROUNDS = 5
"""How often a backup catches up with changes. Those that it then lacks count as made after the backup."""


def _unlisted_records(directory: layout.Directory) -> str | None:
    """Return a pattern for the paths in a directory below which a backup does not look, or None if there are none."""
    name = re.escape(directory.name)
    if directory.backup is layout.Backup.OMITTED:
        return name
    if not directory.depth or directory.format is layout.Format.LOCK:
        return None
    return name + "/[^/]+" * directory.depth


_UNLISTED = "|".join(filter(None, map(_unlisted_records, layout.NAMESPACE_DIRECTORIES)))
_CHILDLESS = re.compile(rf"/({_UNLISTED})$")
_BY_INCARNATION = "|".join(re.escape(row.name) for row in layout.LAYOUT if row.scope is layout.Scope.INCARNATION)
_NAMED_BY_ID = re.compile(rf"(?P<home>.*)/(?:{_BY_INCARNATION})/(?P<stream>[^/]+)\.(?P<id>\d+)(?=/|$)")


async def select_namespaces(
    tree: RecordTree, uri: str, instance_id: str, wanted: Sequence[str] | None
) -> tuple[list[str], list[str]]:
    """Return the namespaces to back up, and those to skip because they are bound to another cluster or address.

    Unless `wanted` lists them, the store is searched.
    """
    if wanted is not None:
        return sorted(set(wanted)), []
    try:
        found = await find_namespaces(tree)
    except ServiceUnavailable as error:
        raise ServiceUnavailable(
            f"cannot search for stream namespaces: {error}; list them with --namespace, or pass --no-streams"
        ) from None
    skipped = [each for each in found if not await belongs_to(tree, each, uri, instance_id)]
    return sorted(set(found) - set(skipped)), skipped


async def belongs_to(tree: RecordTree, path: str, uri: str, instance_id: str) -> bool:
    """Return whether the namespace keeps its ledgers in this cluster."""
    node, cluster = await tree.get_many([path, layout.CLUSTER.below(path)])
    if cluster is not None and cluster.data:
        return cluster.data == instance_id.encode()
    if node is None:
        return False
    bound, own = parse_service_uri(decode_binding(node.data).service_uri), parse_service_uri(uri)
    same_servers = bound.hosts == own.hosts or bool(set(bound.hosts) & set(own.hosts))
    return same_servers and (bound.scheme, bound.path, bound.parameters) == (own.scheme, own.path, own.parameters)


async def _read_below(tree: RecordTree, level: Sequence[str], wanted: Callable[[str], bool] = lambda _: True) -> Nodes:
    """Read the persistent metadata nodes below these paths, level by level, except the subtrees not `wanted`.

    Omits nested namespaces, the contents of streams, and the short-lived records of ledgers being created.
    """
    found: Nodes = {}
    while paths := [*filter(wanted, await list_children(tree, level))]:
        nodes = {path: node for path, node in (await read_nodes(tree, paths)).items() if not is_bound(node)}
        found |= nodes
        level = [path for path in nodes if not is_stream_root(path) and not _CHILDLESS.search(path)]
    return found


async def read_namespace(tree: RecordTree, path: str, on_open: OnOpen | None = None) -> list[TreeNode]:
    """Read a copy of a namespace's metadata nodes, parents first. Raises `BackupError`."""
    binding = await tree.get(path, fresh=True)
    if binding is None or not is_bound(binding):
        raise BackupError(f"no stream namespace is bound at {path}")
    nodes = {path: binding} | await _NamespaceCopy(tree, path, on_open or (lambda _: asyncio.sleep(0))).read()
    for each in list(nodes):
        while len(each := parent_of(each)) > len(path) and each not in nodes:
            nodes[each] = Node(b"", 0, 0)
    return [TreeNode(namespace=path, path=p, stamp=nodes[p].write_id, data=nodes[p].data) for p in sorted(nodes)]


class _NamespaceCopy:
    """One reading of a namespace."""

    def __init__(self, tree: RecordTree, path: str, on_open: OnOpen) -> None:
        self._tree = tree
        self._path = path
        self._on_open = on_open
        self._topics = f"{path}/{DIRECTORY}/topics"
        self._sinks = layout.SINKS.below(path)
        self._streams: dict[str, StreamCopy] = {}
        """By root node."""

    async def read(self) -> Nodes:
        markers = await self._markers()
        nodes = await self._read_streams()
        nodes |= await self._read_sinks(markers)
        nodes |= await self._read_shared()
        for stream in self._streams.values():
            nodes |= stream.nodes
        return nodes

    # --- streams and topics ---

    async def _read_streams(self) -> Nodes:
        """Copy all streams. Return the topic list, and the directories that they are in."""
        later = await self._topic_list()
        for number in count(1):
            topics = later
            listed = await _read_below(self._tree, [self._path], lambda path: not self._is_shared(path))
            roots = {path for path in listed if is_stream_root(path)}
            known, renaming = set(self._streams), self._renaming()
            for root in sorted(roots - known):
                name = parent_of(root).removeprefix(f"{self._path}/")
                self._streams[root] = StreamCopy(self._tree, LogPaths(self._path, name), self._on_open)
            due = [each for root, each in self._streams.items() if root not in known or each.renaming]
            await gather_bounded(StreamCopy.read, due, AT_ONCE)
            gone, later = await self._gone(), await self._topic_list()
            outdated, unborn = self._changed_topics(topics, later)
            if self._renaming() != renaming or any(self._is_renaming(each) for each in gone.values()):
                if number == ATTEMPTS:
                    raise BackupError(f"streams of {self._path} were being renamed during {ATTEMPTS} attempts")
            elif number >= ROUNDS or (number > 1 and not (gone or outdated)):
                break
            for root in [*gone, *outdated, *unborn]:
                self._streams.pop(root, None)
        for root in [*self._superseded(gone), *unborn]:
            self._streams.pop(root, None)
        omitted = {each for root in roots - self._streams.keys() for each in (root, parent_of(root))}
        omitted |= {parent_of(parent_of(root)) for root in unborn}
        return {path: node for path, node in listed.items() if path not in omitted} | topics

    def _is_shared(self, path: str) -> bool:
        """Return whether a node is one of the namespace's own directories, which have no streams."""
        name = path.removeprefix(f"{self._path}/")
        return "/" not in name and is_reserved(name) and name != PARTS

    def _renaming(self) -> dict[str, Nodes]:
        """Return the streams that are renamed in steps. Both names must stay unchanged for a whole round."""
        return {root: each.nodes for root, each in self._streams.items() if each.renaming}

    @staticmethod
    def _is_renaming(identity: Nodes) -> bool:
        return any(node.data.startswith(RENAMING) for node in identity.values())

    async def _gone(self) -> dict[str, Nodes]:
        """Return the streams that were deleted or renamed since they were listed, each with its `identity` now."""
        now = await read_nodes(self._tree, (path for each in self._streams.values() for path in each.identity))
        found = {root: {p: now[p] for p in each.identity if p in now} for root, each in self._streams.items()}
        return {root: each for root, each in found.items() if not each or each != self._streams[root].identity}

    def _superseded(self, gone: Collection[str]) -> list[str]:
        """Select the streams to omit among those that vanished in the last round. One that may have a new name stays,
        unless it was also copied under that name."""

        def segments(root: str) -> set[bytes]:
            return {node.data for path, node in self._streams[root].nodes.items() if f"{root}/ledgers/" in path}

        copied = {data for root in self._streams if gone and root not in gone for data in segments(root)}
        return [root for root in gone if not self._streams[root].nodes or segments(root) & copied]

    async def _topic_list(self) -> Nodes:
        return await copy_list(self._tree, self._topics)

    def _topics_of(self, nodes: Nodes) -> dict[str, Topic]:
        return {name: each for path in nodes for name, each in topics_in(self._path, path, nodes[path].data).items()}

    def _changed_topics(self, before: Nodes, after: Nodes) -> tuple[list[str], list[str]]:
        """Compare two topic lists. Return the root nodes of the streams whose topic was changed or deleted, and of
        those that were not yet in service in the first."""
        try:
            old, new = self._topics_of(before), self._topics_of(after)
        except StreamMetadataError:  # a newer format is backed up all the same
            return [], []
        outdated: list[str] = []
        unborn: list[str] = []
        for name in sorted(old.keys() | new.keys()):
            was, now = old.get(name), new.get(name)
            if same_but_for_leaders(now, was):
                continue
            outdated += was.streams if was else ()
            if now is not None and not now.adopted:
                unborn += map(now.stream, range(was.partitions if was else 0, len(now.leaders)))
        return [LogPaths(self._path, each).root for each in outdated], [LogPaths(self._path, e).root for e in unborn]

    # --- sinks ---

    async def _markers(self) -> Nodes:
        return await read_nodes(self._tree, await child_paths(self._tree, self._sinks))

    async def _read_sinks(self, before: Nodes) -> Nodes:
        """Return the sinks' nodes. `before` are their markers from before the streams were read."""
        for number in range(ATTEMPTS):
            markers = await self._markers()
            changed = [path for path in markers if markers[path] != before.get(path)]
            in_parts = [path for path, node in markers.items() if _is_publishing(path, node)]
            if changed and (number < ROUNDS or set(changed) & set(in_parts)):
                await self._catch_up()
            else:
                nodes = await _read_below(self._tree, list(markers))
                if await read_nodes(self._tree, in_parts) == {path: markers[path] for path in in_parts}:
                    return nodes | markers
            before = markers
        raise BackupError(f"sinks of {self._path} were publishing in parts during {ATTEMPTS} attempts to read them")

    async def _catch_up(self) -> None:
        """Copy the streams again that have started or completed a segment."""
        streams = {each.paths.segments: each for each in self._streams.values() if not each.renaming}
        now = await read_nodes(self._tree, streams)

        async def update(path: str) -> None:
            stream = streams[path]
            nodes, identity = stream.nodes, stream.identity
            await stream.read()
            if stream.identity != identity:  # the other streams and the topic list do not know of that
                stream.nodes = nodes

        await gather_bounded(update, [path for path in now if now[path] != streams[path].nodes.get(path)], AT_ONCE)

    # --- the rest ---

    async def _read_shared(self) -> Nodes:
        """Read the nodes that concern no single stream, and those that deleted streams have left behind."""
        taken = {self._topics, parts_directory(self._topics), self._sinks}
        for root, stream in self._streams.items():
            taken.update(stream.paths.external_records(stream.nodes[root].write_id))

        def wanted(path: str) -> bool:
            return path not in taken and (parent_of(path) != self._path or self._is_shared(path))

        nodes = await _read_below(self._tree, [self._path], wanted)
        for kind in (row for row in layout.LAYOUT if row.scope is layout.Scope.STREAM_NAME):
            found = [path for path in nodes if parent_of(path) == kind.below(self._path)]
            owners = {LogPaths(self._path, kind.stream_of(path.rpartition("/")[2])).root: path for path in found}
            for root in await read_nodes(self._tree, owners):  # a new stream of that name must not inherit them
                del nodes[owners[root]]
        for path in [
            path for path in nodes if parent_of(path) == parent_of(self._topics) and is_head(nodes[path].data)
        ]:
            nodes |= await copy_list(self._tree, path)  # a list's parts must be of one moment
        return nodes


def _is_publishing(path: str, marker: Node) -> bool:
    try:
        return decode_marker(marker.data, path).state is PublishState.PUBLISHING
    except StreamMetadataError:
        return False


def shows_transactions(node: TreeNode) -> bool:
    """Return whether a record is the notice of a Kafka transaction, or a stream's index of aborted records."""
    notices = f"{layout.TRANSACTIONS.below(node.namespace)}/producers/"
    return node.path.startswith(notices) or node.path.endswith(f"/{layout.STREAM_ROOT}/aborted")


async def write_namespace(tree: RecordTree, nodes: Sequence[TreeNode], uri: str) -> None:
    """Create a namespace from its backup, bound to the cluster at `uri`. May be repeated after an interruption."""
    binding, *rest = nodes
    await create_if_missing(tree, binding.path)
    rebuilt = [row.below(binding.path) for row in layout.LAYOUT if row.backup is layout.Backup.REBUILT]
    rest = [node for node in rest if not any(node.path.startswith(f"{directory}/") for directory in rebuilt)]
    rest = [node.model_copy(update={"data": b""}) if node.path in rebuilt else node for node in rest]
    await create_records(tree, {node.path: node.data for node in rest if not _NAMED_BY_ID.match(node.path)})
    roots = [node for node in rest if is_stream_root(node.path)]
    created = await tree.get_many([root.path for root in roots])
    new_ids = {(old.path, old.stamp): new.write_id for old, new in zip(roots, created, strict=True) if new is not None}
    renamed = {}
    for node in rest:
        if match := _NAMED_BY_ID.match(node.path):
            new_id = new_ids.get((f"{match['home']}/{unquote(match['stream'])}/{layout.STREAM_ROOT}", int(match["id"])))
            # Records of a deleted stream get a leading zero, so that they never match an id in the new store.
            name = f"0{match['id']}" if new_id is None or match["id"].startswith("0") else new_id
            renamed[f"{node.path[: match.start('id')]}{name}{node.path[match.end() :]}"] = node.data
    await create_records(tree, renamed)
    await bind(tree, binding.path, rebound(binding.data, uri), replace=True)


def rebound(binding: bytes, uri: str) -> bytes:
    """Rewrite the record that binds a namespace to its cluster so that it names `uri`. Other fields are kept."""
    target = Binding.to(uri)
    fields = json.loads(binding.removeprefix(HEAD))
    fields |= {number: {"str": target.servers} for number in ("1", "5", "6", "7") if number in fields}
    fields["2"] = {"str": target.ledgers_path}
    return HEAD + json.dumps(fields, separators=(",", ":")).encode()
