"""Join files, etcd's versions, and the decisions about space and retiring."""

import zlib
from dataclasses import replace

import pytest

from bookkeeper.errors import ConfigurationError
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.node import join_file
from bookkeeper.node.defaults import GIB
from bookkeeper.node.directory import NodeDirectory
from bookkeeper.node.etcd import registry, storage
from bookkeeper.node.etcd.member import LocalMember
from bookkeeper.node.etcd.membership import EtcdMember
from bookkeeper.node.etcd.program import Program
from bookkeeper.node.etcd.space import is_fragmented
from bookkeeper.node.join_file import JoinFile, check_host
from bookkeeper.node.machines import obstacle
from bookkeeper.node.plan import NodeOptions
from bookkeeper.security.cluster_ca import ClusterCa
from tests.support.small_disks import runtime_with_disks

JOIN = JoinFile("c", "a", ("a", "b"), 7, "key")


def test_the_records_keep_their_formats():
    assert join_file.FORMAT.encode(JOIN).splitlines()[0] == (
        b'{"v": 1, "cluster": "c", "host": "a", "hosts": ["a", "b"], "etcd_port": 7, "ca": "key"}'
    )
    record = storage.MachineRecord("c", "a", 1, 2**64 - 1, ("a",), {"a": "active"}, (3, 4), (3, 4, 5))
    data = storage.RECORD.encode(record)
    assert storage.RECORD.decode(data, "") == record
    assert data.splitlines()[0] == (
        b'{"v": 1, "cluster": "c", "host": "a", "generation": 1, "member": 18446744073709551615, "hosts": ["a"], '
        b'"states": {"a": "active"}, "cluster_version": [3, 4], "member_version": [3, 4, 5]}'
    )
    assert (
        registry.CLUSTER_RECORD.encode(registry.ClusterRecord("c", 1)) == b'{"v": 2, "cluster": "c", "generation": 1}'
    )
    assert registry.CLUSTER_RECORD.decode(b'{"v": 1, "cluster": "c", "generation": 1}', "").generation == 1
    of_0_7_0 = data.splitlines()[0].replace(b"5]}", b'5], "format_level": 3}')
    assert storage.RECORD.decode(b"%s\n%08x\n" % (of_0_7_0, zlib.crc32(of_0_7_0)), "") == record
    assert registry.PRESENCE.encode(registry.Presence("p", 1, 2, is_ready=True)) == (
        b'{"v": 1, "problem": "p", "member": 1, "disowned": 2, "is_ready": true}'
    )


def test_a_damaged_or_exposed_join_file_is_refused_without_its_secret(tmp_path):
    join, path = replace(JOIN, ca=ClusterCa.create().encode()), tmp_path / "a.join"
    join.write(path)
    assert JoinFile.read(path) == join
    assert "BEGIN" not in repr(join)
    path.chmod(0o644)
    with pytest.raises(ConfigurationError, match="chmod 600"):
        JoinFile.read(path)
    intact = path.read_bytes()
    for damaged in b"", intact[:500], intact.replace(b'"a"', b'"b"'), join.ca.encode(), b"x\n" + intact[:-10]:
        path.write_bytes(damaged)
        with pytest.raises(ConfigurationError, match="copy the file") as caught:
            JoinFile.read(path)
        assert "BEGIN" not in str(caught.value)


@pytest.mark.parametrize("text", ["", "a:2379", "a,b", "../a", "-a", "0.0.0.0", "10.0.0.256", "::1", "a\n", "hôte"])
def test_a_host_is_a_name_or_an_ipv4_address(text):
    assert (check_host("Host-1.example"), check_host("10.0.0.1")) == ("host-1.example", "10.0.0.1")
    with pytest.raises(ConfigurationError, match="no host name"):
        check_host(text)


@pytest.mark.parametrize(
    ("cluster", "last_run", "installed", "refusal"),
    [
        ((3, 4), (3, 4, 23), (3, 4, 16), None),
        ((3, 4), (3, 4, 23), (3, 5, 9), None),
        ((3, 4), (3, 5, 9), (3, 4, 23), None),
        ((3, 5), (3, 5, 26), (3, 6, 0), None),
        ((3, 5), (3, 5, 9), (3, 4, 23), "cannot be downgraded"),
        ((3, 4), (3, 5, 26), (3, 6, 0), "first run 3.5 on all"),
        ((3, 4), (), (3, 6, 0), "first run 3.5 on all"),
        ((3, 5), (3, 5, 9), (3, 6, 0), "first run 3.5.26"),
        ((3, 6), (3, 6, 10), (3, 7, 0), "first run 3.6.11"),
    ],
)
def test_only_supported_changes_of_version_are_accepted(cluster, last_run, installed, refusal):
    program = Program("etcd", installed, {})
    if refusal is None:
        assert program.check(cluster, last_run) is None
    else:
        with pytest.raises(ConfigurationError, match=refusal):
            program.check(cluster, last_run)


def test_a_missing_or_old_etcd_is_refused_and_its_variables_are_dropped(tmp_path):
    environ = {"PATH": str(tmp_path), "ETCD_FORCE_NEW_CLUSTER": "true"}
    environ |= dict.fromkeys(["https_proxy", "HTTPS_PROXY", "http_proxy", "ALL_PROXY"], "http://127.0.0.1:1")
    with pytest.raises(ConfigurationError, match="apt-get install etcd-server"):
        Program.find(environ)
    (script := tmp_path / "etcd").write_text("#!/bin/sh\necho etcd Version: $V\n")
    script.chmod(0o755)
    for version, refusal in ("3.3.25", "3.4 or later"), ("", "printed no version"):
        with pytest.raises(ConfigurationError, match=refusal):
            Program.find(environ | {"V": version})
    assert Program.find(environ | {"V": "3.6.1"}).environment.keys() == {"PATH", "V"}


@pytest.fixture
def runtime(tmp_path):
    return runtime_with_disks({tmp_path: GIB})


@pytest.fixture
def member(runtime, tmp_path):
    files = storage.MemberStorage(runtime.files, NodeDirectory(runtime.files, tmp_path), JOIN)
    files.create()
    return LocalMember(runtime, JOIN, files, (), NodeOptions({}))


@pytest.mark.parametrize("recorded", [0, 5])
@pytest.mark.parametrize("is_learner", [False, True])
async def test_a_member_that_has_run_never_starts_without_its_data(member, recorded, is_learner):
    member.storage.save(replace(member.storage.record, generation=1, member=recorded))
    await member.follow(None, may_join=True)
    view = registry.View("b", 1, [EtcdMember(5, "a", is_learner, has_started=True)], {}, {})
    await member.follow(view, may_join=True)
    assert (member.id, member.is_running) == (0, False)


async def test_a_node_that_only_waits_leaves_its_directory_to_another_join_file(runtime, member, tmp_path):
    directory, other = NodeDirectory(runtime.files, tmp_path), replace(JOIN, host="b")
    await member.follow(registry.View("b", 1, [], {}, {}), may_join=False)
    assert storage.MemberStorage(runtime.files, directory, other).record.host == "b"
    member.storage.is_bound = True
    member.storage.save(member.storage.record)
    with pytest.raises(ConfigurationError, match="belongs to a, not b"):
        storage.MemberStorage(runtime.files, directory, other)


async def test_a_program_that_hangs_does_not_delay_every_round(runtime, member, tmp_path, monkeypatch):
    (script := tmp_path / "bin" / "etcd").parent.mkdir()
    script.write_text("#!/bin/sh\nexec /bin/sleep 600\n")
    script.chmod(0o755)
    monkeypatch.setattr(runtime, "environ", lambda: {"PATH": str(script.parent)})
    monkeypatch.setattr(runtime, "now", iter([0, 8, 20, 80]).__next__)
    for timeout in 0.1, 60:
        with pytest.raises(ConfigurationError, match="timed out"):
            await member.find_program(timeout)
        script.write_text("#!/bin/sh\necho etcd Version: 3.5.1\n")
    assert (await member.find_program(60)).version == (3, 5, 1)


def test_a_full_disk_releases_space_for_etcd_but_not_for_bookies(runtime, member, tmp_path):
    member.keep_reserve()
    runtime.files.fill(tmp_path)
    member.keep_reserve()
    assert 0.01 < runtime.files.disk_usage(str(tmp_path)).usable / GIB < 0.05


@pytest.mark.parametrize(
    ("size", "in_use", "expected"),
    [(5, 1, False), (20, 5, True), (40, 30, False), (65, 55, True), (65, 64, False), (91, 87, True), (95, 94, False)],
)
def test_a_member_defragments_only_if_that_helps(size, in_use, expected):
    assert is_fragmented(size, in_use, quota=100) is expected


@pytest.mark.parametrize(
    ("write_quorum", "running", "targets", "expected"),
    [
        (3, "abcd", "bcd", "None"),
        (1, "abcd", "bcd", "None"),
        (2, "bcd", "bcd", "None"),
        (3, "abc", "bc", "would lack bookies"),
        (1, "bcd", "bcd", "would lose entries"),
        (2, "bde", "bde", "would lose entries"),
    ],
)
def test_retiring_needs_a_running_copy_and_a_spare(write_quorum, running, targets, expected):
    ledger = LedgerMetadata(1, 3, write_quorum, 1, {0: tuple("abc")})
    assert str(obstacle(ledger, {"a"}, {*running}, {*targets})).startswith(expected)
