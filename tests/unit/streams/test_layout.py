"""One table declares a namespace's records, and the gateway's rules follow from it (spec streams §3.1)."""

import json
import re
from pathlib import Path

import pytest

from bookkeeper import CompactionPolicy, StreamPolicy, WritePolicy
from bookkeeper.metadata.stores.etcd import messages
from bookkeeper.metadata.stores.records.tree import counter_key, record_key
from bookkeeper.node.gateway.writer_rules import PRIVATE, SECRET, WriterRules
from bookkeeper.streams.catalog import layout
from bookkeeper.streams.catalog.layout import Access, Format, Scope
from bookkeeper.streams.formats.keyed import Codec
from tests.support.long_streams import publish_batch
from tests.unit.broker.rig import simulated

REPOSITORY = Path(__file__).parents[3]
ROOT = "/ns/orders/eu/<default>"


def path_of(row):
    return row.below(ROOT if row.scope is Scope.STREAM else "/ns")


def etcd_key(key):
    return b"/scope/tree/" + key.encode()


def may(kind, key):
    transaction = messages.TXN.request(success=[{kind: {"key": etcd_key(key)}}])
    return WriterRules(b"/scope", "app").refused_key(transaction) is None


@pytest.mark.parametrize("row", layout.LAYOUT, ids=lambda row: row.name)
def test_a_writer_has_the_declared_access(row):
    own, child = record_key(path_of(row)), record_key(f"{path_of(row)}/child")
    assert may("put", own) == (row.access in (Access.WRITE, Access.CREATE))
    assert may("delete", own) == may("put", child) == may("delete", child) == (row.access is Access.WRITE)
    for key in own, child:
        assert bool(PRIVATE.search(etcd_key(key))) == (row.access is Access.NONE)
        assert bool(SECRET.search(etcd_key(key))) == row.is_secret
    if row.access is Access.WRITE:  # creating a record also writes its parent's child counter
        assert may("put", counter_key(path_of(row).rpartition("/")[0]))


def test_a_writer_can_neither_grant_itself_rights_nor_hide_them_from_backups():
    for name in ".archives", ".cluster", ".config", ".kafka/acls", ".kafka/parts/credentials/00-0", ".unknown":
        assert not may("put", record_key(f"/ns/{name}"))
    for name in ".kafka", ".kafka/parts":
        assert not may("delete", record_key(f"/ns/{name}"))
        assert not may("delete", counter_key(f"/ns/{name}"))


def test_the_specification_has_the_same_table():
    page = (REPOSITORY / "docs/spec/streams.md").read_text().partition("### 3.1 ")[2].partition("\n## ")[0]
    listed = {}
    for names, access in re.findall(r"(?m)^\| (`.*?) \|.*\| (\w+) \|$", page):
        listed |= dict.fromkeys(re.findall(r"`(\S+)`", names), access.upper())
    rows = [row for row in layout.NAMESPACE_DIRECTORIES if not row.name.startswith(f"{layout.KAFKA_PARTS.name}/")]
    assert listed == {row.name: row.access.name for row in rows}


async def all_records(tree, path):
    found = {}
    for name in (await tree.children(path)).names:
        if (node := await tree.get(f"{path}/{name}")) is not None:
            found |= {f"{path}/{name}": node.data} | await all_records(tree, f"{path}/{name}")
    return found


def row_of(path, namespace):
    """Return a record's row and how many levels it is below that. The directories above streams have no row."""
    _, is_in_stream, rest = path.partition(f"/{layout.STREAM_ROOT}/")
    rest = rest if is_in_stream else path.removeprefix(f"{namespace}/")
    if not is_in_stream and not rest.startswith("."):
        return None, 0
    rows = layout.STREAM_DIRECTORIES if is_in_stream else layout.NAMESPACE_DIRECTORIES
    matching = [row for row in rows if f"{rest}/".startswith(f"{row.name}/")]
    assert matching, f"declare {path} in the layout"
    row = max(matching, key=lambda each: len(each.name))
    return row, rest.count("/") - row.name.count("/")


@simulated()
async def test_every_record_in_use_is_declared(k):
    ns = k.ns
    await k.create()
    await ns.create("a")
    await publish_batch(ns, "a", 0)
    await ns.add_archive("/archive")
    await ns.create("keyed")
    await ns.set_policy(StreamPolicy(codec=Codec.KV1, compaction=CompactionPolicy()), "keyed")
    async with ns.open_writer("keyed", policy=WritePolicy(roll_records=1)) as writer:
        for value in b"1", b"2", b"3":
            await writer.append(value, key=b"k")
    await ns.compact("keyed", force=True)
    await ns.truncate("a", "2/0/0", force=True)
    await ns.rename("a", "b")
    await ns.users.set_password("alice", b"a long enough password")
    async with ns.open_reader("keyed", subscriber="s"):
        records = await all_records(ns.context.tree, ns.path)

    used = set()
    for path, data in records.items():
        row, level = row_of(path, ns.path)
        if row is None:
            continue
        used.add(row)
        has_declared_children = any(other.name.startswith(f"{row.name}/") for other in layout.LAYOUT)
        assert not (level and has_declared_children), f"declare {path} in the layout"
        assert row.depth is None or level <= row.depth, path
        if data and level == row.depth and row.format is Format.JSON:
            assert isinstance(json.loads(data), dict), path
        if data and level == row.depth and row.format is Format.DECIMAL:
            assert data.isdigit(), path
    assert len(used) >= 22


@pytest.mark.parametrize("name", ["tier", "tier-bookies", "tier-bookies/report-1", "tier-workers/report-1"])
def test_a_writer_reads_but_cannot_change_the_records_of_the_bucket(name):
    key = record_key(f"/.restore/instance/{name}")
    assert not any(may(kind, each) for kind in ("put", "delete") for each in (key, f"{key}/"))
    assert not PRIVATE.search(etcd_key(key))
    assert not SECRET.search(etcd_key(key))
