"""Backs up and restores stream namespaces.

No store offers a snapshot through its driver, and a torn copy could lose a segment that is being completed, or show a
published ledger as still staged. So each stream is read until two reads agree, and the rest of the namespace must be
the same before and after its streams were read.

A restore rewrites what depends on the store: the address in the binding (the record that links a namespace to its
cluster), and the creation stamp of a stream in the names of its retention and offload records. The binding is written
last, so a bound namespace is always complete.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby
from urllib.parse import unquote

from ...errors import RecordExists
from ...metadata.formats.backup import BackupError, TreeNode
from ...metadata.tree import Node, RecordTree
from ...metadata.uri import parse_service_uri
from ...metadata.walking import AT_ONCE, concurrently
from ...streams.compaction.ledgers import DRAFT
from ...streams.formats.binding import HEAD, Binding, decode_binding
from ...streams.intents import INTENTS
from ...streams.names.pages import is_page
from ...streams.names.paths import COMPLETED, IDENTIFIER

ATTEMPTS = 20

_CLUSTER_NODE = re.compile(r"L?\d+|ID-.*|idgen.*|available|cookies|underreplication")
_STAMPED = re.compile(r"(?P<home>.*)/\.(?:retention|offload)/(?P<stream>[^/]+)\.(?P<stamp>\d+)(?=/|$)")

Nodes = dict[str, Node]


def is_bound(node: Node | None) -> bool:
    return node is not None and node.data.startswith(HEAD)


async def _children(tree: RecordTree, parents: Sequence[str]) -> list[str]:
    """List the children of these metadata nodes, skipping ZooKeeper's and BookKeeper's internal nodes."""
    paths = []
    for start in range(0, len(parents), AT_ONCE):
        batch = parents[start : start + AT_ONCE]
        for parent, listing in zip(batch, await concurrently(map(tree.children, batch)), strict=True):
            names = listing.names if listing else ()
            if "LAYOUT" in names and (layout := await tree.get(f"{parent.rstrip('/')}/LAYOUT")) and layout.data:
                names = tuple(name for name in names if not _CLUSTER_NODE.fullmatch(name))
            paths += [f"{parent.rstrip('/')}/{name}" for name in names]
    return [path for path in paths if path not in ("/zookeeper/config", "/zookeeper/quota")]


async def find_namespaces(tree: RecordTree) -> list[str]:
    """Search the metadata store for stream namespaces, and return their paths."""
    found, level = [], ["/"]
    while level := [path for path in await _children(tree, level) if not _is_stream(path)]:
        found += [path for path, node in zip(level, await tree.get_many(level), strict=True) if is_bound(node)]
    return found


async def belongs_to(tree: RecordTree, path: str, uri: str, instance_id: str) -> bool:
    """Return whether the namespace keeps its ledgers in this cluster."""
    node, cluster = await tree.get_many([path, f"{path}/.cluster"])
    if cluster is not None and cluster.data:
        return cluster.data == instance_id.encode()
    if node is None:
        return False
    bound, own = parse_service_uri(decode_binding(node.data).service_uri), parse_service_uri(uri)
    same_servers = bound.hosts == own.hosts or bool(set(bound.hosts) & set(own.hosts))
    return same_servers and (bound.scheme, bound.path, bound.parameters) == (own.scheme, own.path, own.parameters)


def _is_stream(path: str) -> bool:
    return path.endswith(f"/{IDENTIFIER}")


async def _read_below(tree: RecordTree, top: str, known: Nodes) -> Nodes:
    """Read the persistent metadata nodes below the path `top` for a backup, reusing those already in `known`.

    Omits nested namespaces, the contents of nested streams, and the short-lived records of ledgers being created.
    """
    found: Nodes = {}
    level = [top]
    while paths := await _children(tree, level):
        unknown = [path for path in paths if path not in known]
        read = dict(zip(unknown, await tree.get_many(unknown), strict=True))
        level = []
        for path in paths:
            node = known.get(path) or read[path]
            if node is not None and not node.session and not is_bound(node):
                found[path] = node
                if not _is_stream(path) and f"/{IDENTIFIER}/ledgers/" not in path and not path.endswith(f"/{INTENTS}"):
                    level.append(path)
    return found


def _significant(nodes: Nodes) -> dict[str, Node | bytes]:
    """Return the metadata to compare between two reads to detect a concurrent change. Leaves out what compaction
    changes constantly: its nodes for unfinished ledgers, and the versions of truncation records."""
    return {
        path: node.data if "/.retention/" in path else node
        for path, node in nodes.items()
        if f"/{IDENTIFIER}/compaction/{DRAFT}_" not in path
    }


async def _read_stream(tree: RecordTree, root: str) -> Nodes:
    # An older state of a completed segment or of a subscriber's position is still valid.
    independent = (f"{root}/ledgers/{COMPLETED}", f"{root}/subscribers/")
    before = await _read_below(tree, root, {})
    for _ in range(ATTEMPTS):
        known = {path: node for path, node in before.items() if path.startswith(independent)}
        if f"{root}/compaction" in before:  # an old page may have a value whose tombstone a newer page has lost
            known = {path: node for path, node in known.items() if not is_page(path)}
        after = await _read_below(tree, root, known)
        if _significant(after) == _significant(before):
            return after
        before = after
    raise BackupError(f"stream {root} changed during {ATTEMPTS} attempts to read it; pause its writer and try again")


async def read_namespace(tree: RecordTree, path: str) -> list[TreeNode]:
    """Read a consistent copy of a namespace's metadata nodes, parents first. Raises `BackupError`."""
    binding = await tree.get(path, fresh=True)
    if binding is None or not is_bound(binding):
        raise BackupError(f"no stream namespace is bound at {path}")
    before = await _read_below(tree, path, {})
    for _ in range(ATTEMPTS):
        nodes = {path: binding, **before}
        roots = list(filter(_is_stream, before))
        for start in range(0, len(roots), AT_ONCE):
            for stream in await concurrently(_read_stream(tree, root) for root in roots[start : start + AT_ONCE]):
                nodes |= stream
        after = await _read_below(tree, path, {})
        if _significant(after) == _significant(before):
            return [TreeNode(namespace=path, path=p, stamp=nodes[p].stamp, data=nodes[p].data) for p in sorted(nodes)]
        before = after
    raise BackupError(
        f"namespace {path} changed during {ATTEMPTS} attempts to read it; pause its sinks and maintenance and try again"
    )


async def write_namespace(tree: RecordTree, nodes: Sequence[TreeNode], uri: str) -> None:
    """Create a namespace from its backup, bound to the cluster at `uri`. May be repeated after an interruption."""
    binding, *rest = nodes
    await tree.make(binding.path)
    await _create_all(tree, {node.path: node.data for node in rest if not _STAMPED.match(node.path)})
    roots = [node for node in rest if _is_stream(node.path)]
    created = await tree.get_many([root.path for root in roots])
    stamps = {(old.path, old.stamp): new.stamp for old, new in zip(roots, created, strict=True) if new is not None}
    renamed = {}
    for node in rest:
        if match := _STAMPED.match(node.path):
            stamp = stamps.get((f"{match['home']}/{unquote(match['stream'])}/{IDENTIFIER}", int(match["stamp"])))
            # Records of a deleted stream get a leading zero, so that they never match a stamp of the new store.
            name = f"0{match['stamp']}" if stamp is None or match["stamp"].startswith("0") else stamp
            renamed[f"{node.path[: match.start('stamp')]}{name}{node.path[match.end() :]}"] = node.data
    await _create_all(tree, renamed)
    await tree.write(binding.path, rebound(binding.data, uri))


async def _create_all(tree: RecordTree, records: dict[str, bytes]) -> None:
    async def create(path: str) -> None:
        with suppress(RecordExists):  # created before an interruption
            await tree.create(path, records[path])

    def depth(path: str) -> int:
        return path.count("/")

    for _, level in groupby(sorted(records, key=depth), depth):
        paths = list(level)
        for start in range(0, len(paths), AT_ONCE):
            await concurrently(map(create, paths[start : start + AT_ONCE]))


def rebound(binding: bytes, uri: str) -> bytes:
    """Rewrite the record that binds a namespace to its cluster so that it names `uri`. Other fields are kept."""
    target = Binding.to(uri)
    fields = json.loads(binding.removeprefix(HEAD))
    fields |= {number: {"str": target.servers} for number in ("1", "5", "6", "7") if number in fields}
    fields["2"] = {"str": target.ledgers_path}
    return HEAD + json.dumps(fields, separators=(",", ":")).encode()
