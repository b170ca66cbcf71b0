"""What a node chooses, records and refuses before it starts a process."""

import asyncio
import os
import socket
from dataclasses import replace

import pytest

from bookkeeper.administration.admin import connect_admin
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import ConfigurationError
from bookkeeper.metadata.formats.cookie import Cookie, encode_cookie
from bookkeeper.node import checks
from bookkeeper.node.defaults import GIB, MIB, Resources, bookie_count, sized_settings
from bookkeeper.node.directory import NodeDirectory
from bookkeeper.node.members import Members
from bookkeeper.node.plan import NodeOptions, make_plan
from bookkeeper.node.running import NodeSupervisor
from bookkeeper.node.status import merge
from bookkeeper.processes.notification import notify_ready
from bookkeeper.runtime.real import RealRuntime
from tests.support.cli import command
from tests.support.small_disks import runtime_with_disks
from tests.support.waiting import until

TIB = 1 << 40
URI = "etcd://host1:2379/ledgers"


@pytest.fixture
def runtime():
    return RealRuntime()


@pytest.fixture
def directory(runtime, tmp_path):
    found = NodeDirectory(runtime.files, tmp_path / "a node")
    with found.locked():
        yield found


@pytest.fixture
def plan(runtime, directory):
    return lambda settings=(), **options: make_plan(runtime, directory, NodeOptions(dict(settings), **options))


@pytest.mark.parametrize(
    ("resources", "count"),
    [
        (Resources(1, GIB // 2, GIB), 1),
        (Resources(2, 24 * GIB, TIB), 1),
        (Resources(24, 128 * GIB, 8 * TIB), 16),
        (Resources(24, 4 * GIB, 8 * TIB), 4),
        (Resources(24, 128 * GIB, 100 * GIB), 3),
        (Resources(256, TIB, 100 * TIB), 64),
    ],
)
def test_the_scarcest_resource_limits_the_bookies(resources, count):
    assert bookie_count(resources, lone=False) == count
    assert bookie_count(resources, lone=True) == max(count, 3)


def test_compaction_can_rewrite_all_disks_in_a_day():
    settings = sized_settings(Resources(24, 64 * GIB, 40 * TIB), 16)
    assert int(settings["compactionRateByBytes"]) * 16 * 86_400 == pytest.approx(40 * TIB, rel=0.001)
    assert int(settings["directMemoryBudgetMb"]) * 16 * MIB == 16 * GIB
    assert int(sized_settings(Resources(2, GIB, 4 * GIB), 1)["logSizeLimit"]) == 64 * MIB


def test_a_cluster_node_has_production_defaults(plan, directory):
    config = plan({"metadataServiceUri": URI}).config
    assert config.ledgerStorageClass.endswith(".DbLedgerStorage")
    assert config.ledgerDirectories == [str(directory.path / "ledgers")]
    assert (config.httpServerHost, config.isThrottleByBytes) == ("127.0.0.1", True)
    assert config.localScrubInterval > 0
    assert not any((config.allowLoopback, config.allowTooFewMachines, config.dataIntegrityStampMissingCookies))


def test_a_lone_node_may_use_loopback_whatever_else_is_set(plan):
    assert plan({"listeningInterface": "lo"}).config.allowLoopback


def test_a_default_does_not_defeat_a_related_setting(plan):
    config = plan({"compactionRateByEntries": "50", "dbStorage_writeCacheMaxSizeMb": "9000"}).config
    assert not config.isThrottleByBytes
    assert config.directMemoryBudgetMb is None


def test_only_the_default_compaction_rate_is_lifted_under_pressure(plan):
    assert plan({}).config.compactionUnlimitedWhenUrgent
    assert not plan({"compactionRateByBytes": "5000"}).config.compactionUnlimitedWhenUrgent


def test_an_empty_value_selects_the_default_of_the_node(plan, directory):
    config = plan({"ledgerDirectories": "", "httpServerHost": ""}).config
    assert (config.ledgerDirectories, config.httpServerHost) == ([str(directory.path / "ledgers")], "127.0.0.1")


def test_the_variable_names_the_store_of_a_new_node_only(plan, directory, monkeypatch):
    monkeypatch.delenv("BOOKKEEPER_URI", raising=False)
    lone = plan()
    monkeypatch.setenv("BOOKKEEPER_URI", URI)
    assert plan().uri == URI
    directory.write_record(lone.new_record("id"))
    assert plan().uri == directory.own_store


def test_a_later_start_keeps_what_the_first_recorded(plan, directory):
    first = plan({"metadataServiceUri": URI, "advertisedAddress": "host2"}, bookies=5)
    assert not first.has_data
    directory.write_record(first.new_record("id"))
    later = plan()
    assert (later.has_data, later.uri, later.config.advertisedAddress, len(later.bookies)) == (True, URI, "host2", 5)
    assert later.new_record("id") == later.record
    assert len(plan(bookies=6).bookies) == 6


def test_data_counts_without_the_record(plan, directory):
    cookie = directory.path / "ledgers" / "instance-9" / "current" / "VERSION"
    cookie.parent.mkdir(parents=True)
    cookie.touch()
    found = plan()
    assert (found.has_data, len(found.bookies)) == (True, 9)


def test_the_stored_record_keeps_its_bytes(plan, directory):
    stored = b'{"v": 1, "instance_id": "id", "bookies": 2, "uri": null, "address": "host1"}\n'
    directory.write_record(record := plan({"advertisedAddress": "host1"}, bookies=2).new_record("id"))
    assert (directory.path / "node.json").read_bytes() == stored
    assert directory.read_record() == record


def test_a_damaged_record_is_refused(plan, directory):
    (directory.path / "node.json").write_text("{")
    with pytest.raises(ConfigurationError, match=r"node\.json .*delete it"):
        plan()


def test_a_directory_serves_one_node(runtime, directory):
    with pytest.raises(ConfigurationError, match="another node"), NodeDirectory(runtime.files, directory.path).locked():
        pass


def test_a_full_disk_stops_only_a_new_node(runtime, plan, monkeypatch):
    new = plan()
    usage = runtime.files.disk_usage("/")
    monkeypatch.setattr(runtime.files, "disk_usage", lambda _: replace(usage, total=100, usable=3))
    with pytest.raises(ConfigurationError, match=r"97% full.*free some space"):
        checks.check_disks(runtime, new)
    checks.check_disks(runtime, replace(new, has_data=True))


def test_each_process_reads_its_settings_from_a_private_file(plan, directory):
    secret = "p\N{LATIN SMALL LETTER A WITH DIAERESIS}ss ${bookiePort} \\ #1"
    Members(plan({"zkAuth": "digest:a:" + "long" * 500}), "host1", {}).all()
    settings = {"httpServerKeyStorePassword": secret, "broker.ssl.keystore.password": "hidden"}
    environ = {"BK_bookiePort": "1", "BOOKIE_CONF": "x", "BOOKKEEPER_URI": URI, "PATH": "/bin"}
    members = Members(plan(settings, bookies=2, broker=True), "host1", environ).all()
    assert all(member.child.environment == {"PATH": "/bin"} for member in members)
    assert not any("hidden" in word for member in members for word in member.child.command)
    second = ServerConfiguration.from_file(directory.conf / "bookie-2.conf")
    assert (second.bookiePort, second.httpServerPort, second.machineId) == (3182, 9184, "host1")
    assert (second.httpServerKeyStorePassword, second.zkAuth) == (secret, None)
    assert {path.stat().st_mode & 0o777 for path in directory.conf.iterdir()} == {0o600}


def test_merged_metrics_have_each_family_once():
    page = '# TYPE a gauge\na 1\n# TYPE b summary\nb{q="0.5", dir="/x} y"} NaN\nb_count{} 2\n'
    assert merge({"one": page, "two": "# TYPE a gauge\na 3\n"}).splitlines() == [
        "# TYPE a gauge",
        'a{process="one"} 1',
        'a{process="two"} 3',
        "# TYPE b summary",
        'b{process="one",q="0.5", dir="/x} y"} NaN',
        'b_count{process="one"} 2',
    ]


def test_readiness_is_reported_once(monkeypatch):
    name = f"bookkeeper-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("\0" + name)
        manager.setblocking(False)
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + name)
        notify_ready()
        notify_ready()
        assert manager.recv(100) == b"READY=1"
        with pytest.raises(BlockingIOError):
            manager.recv(100)


@pytest.mark.parametrize(
    ("words", "code"),
    [
        ("disks add", 2),
        ("disks remove /mnt/a", 2),
        ("disks restore /mnt/a", 2),
        ("disks repair-cookie", 2),
        ("disks unpack-fences", 2),
        ("shell bookieformat", 2),
        ("shell bookiesanity", 2),
        ("shell listfilesondisc -txn", 2),
        ("shell updateledgers -b ip", 2),
        ("bookie", 1),
    ],
)
async def test_commands_for_one_bookie_refuse_the_shared_settings(plan, directory, words, code):
    Members(plan(), "host1", {}).all()
    for name in ("node.conf", "autorecovery.conf"):
        refused = await command(*words.split(), "--conf", directory.conf / name, code=code)
        assert f"--conf {directory.conf}/bookie-1.conf" in refused.output
    assert os.listdir(directory.path) == ["conf"]


def store_cookie(directory, host):
    """Leave the directory as after a first start that ended before the node wrote its record."""
    (current := directory.path / "ledgers/instance-1/current").mkdir(parents=True)
    cookie = Cookie.build(f"{host}:3181", journal_dirs=["j"], ledger_dirs=["l"], instance_id="first")
    (current / "VERSION").write_bytes(encode_cookie(cookie))


async def test_without_a_record_the_cookies_give_the_address(runtime, plan, directory):
    store_cookie(directory, "127.0.0.5")
    assert await checks.check_address(runtime, plan()) == plan().new_record("first").address == "127.0.0.5"
    with pytest.raises(ConfigurationError, match=r"pass --address 127\.0\.0\.5"):
        await checks.check_address(runtime, plan({"advertisedAddress": "127.0.0.6"}))


def test_without_a_record_a_lone_node_stays_on_loopback(plan, directory):
    store_cookie(directory, "127.0.0.1")
    assert plan().config.listeningInterface == "lo"


async def test_without_a_record_the_cookies_identify_the_cluster(runtime, plan, directory):
    async with connect_admin(directory.own_store, metadata_only=True, runtime=runtime) as admin:
        await admin.cluster.create()
    store_cookie(directory, "127.0.0.1")
    with pytest.raises(ConfigurationError, match=r"another cluster.*correct --uri.*by mistake"):
        await checks.await_cluster(runtime, plan(init=True))


async def test_a_lone_node_frees_space_for_its_store_on_a_full_disk(directory):
    runtime = runtime_with_disks({directory.path: GIB})
    plan = make_plan(runtime, directory, NodeOptions({}, init=True))
    supervisor = NodeSupervisor(runtime, plan, "127.0.0.1", [])
    running = asyncio.ensure_future(supervisor.run())
    await until((directory.path / "reserved-space").exists, "the node has reserved space")
    supervisor.stopping.set()
    await running
    runtime.files.fill(directory.path)
    await NodeSupervisor(runtime, plan, "127.0.0.1", []).before_start()
    assert runtime.files.disk_usage(str(directory.path)).usable > 8 * MIB
