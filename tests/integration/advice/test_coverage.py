"""A finding whose advice names a command needs a test that follows it."""

import ast
import re
from pathlib import Path

import bookkeeper
from bookkeeper.doctor.checks import run_checks
from tests.integration import test_roles
from tests.unit.doctor.test_doctor import CASES

from . import test_acls, test_bucket, test_cluster, test_data, test_streams

SOURCE = Path(bookkeeper.__file__).parent

WITHOUT_COMMAND = {
    "bookie-refilling", "certificate-expiry", "consumer-records-missed", "disk-stalled", "handshake-failed",
    "health-check-disabled", "http-unauthenticated", "journal-failed", "misplaced", "nearly-full", "no-bookies",
    "out-of-inodes", "rebalancing", "silent-bookies", "slow-bookies", "streams-unchecked", "too-few-bookies",
    "topics-pending", "disk-waiting", "acls-not-enforced", "entries-damaged", "no-headroom", "repair-needs-space",
    "backup-overdue", "backup-failing", "no-backup", "consumer-deletions-missed",
    "bucket-failing", "bucket-damaged", "bucket-no-worker", "bucket-uploads-overdue", "bucket-deletions-stalled",
    "bucket-disabling", "bucket-older-bookies", "bucket-drill",
    "bucket-no-recovery-point", "bucket-recovery-point-stale", "bucket-recovery-point-incomplete",
    "etcd-one-member",  # tests/integration/test_joined_nodes.py starts further machines
    "etcd-member-down", "etcd-two-members",  # tests/integration/test_etcd_members.py follows their advice
    "etcd-filling", "etcd-full",  # tests/integration/test_etcd_space.py follows their advice
    "etcd-cannot-run", "broker-certificate",  # tests/deploy/test_machines.py follows their advice
    "etcd-alarm", "not-permitted",
    "gateway-down",  # tests/integration/test_ways_in.py follows its advice
    "demoted-machine",  # tests/simulation/test_slow_machines.py follows its advice
    "lagging-bookies",  # tests/simulation/test_slow_bookies.py follows its advice
    "security-settings-ignored",
    "etcd-plaintext-peers", "etcd-certificate-expiry",  # tests/integration/test_external_etcd.py follows their advice
    "ca-replacement",
    "few-machines", "too-few-machines", "clock-skew", "time-unknown",
    "broker-cut-off", "broker-unreachable", "partitions-failing", "groups-failing",
    "space-held", "space-unreclaimed",  # tests/broker/test_space.py follows the commands of each holder
}  # fmt: skip


def constructions():
    """Yield the name and the source text of every finding."""
    for path in (*SOURCE.glob("doctor/checks/*.py"), *SOURCE.glob("doctor/namespaces/*.py")):
        for call in ast.walk(ast.parse(path.read_text())):
            if isinstance(call, ast.Call) and getattr(call.func, "id", "") in ("Finding", "_ledgers"):
                arguments = [*call.args, *(keyword.value for keyword in call.keywords)]
                if names := [each.value for each in arguments if isinstance(each, ast.Constant)]:
                    yield names[0], ast.unparse(call)


def test_the_advice_of_every_finding_is_followed():
    modules = test_acls, test_bucket, test_cluster, test_data, test_streams, test_roles
    tests = [each for module in modules for each in vars(module).values()]
    followed = {name for test in tests for name in getattr(test, "findings", ())}
    assert {name for name, _ in constructions()} - WITHOUT_COMMAND == followed


def test_the_exempt_findings_name_no_command():
    printed = [(name, run_checks(snapshot)[0].advice) for name, (snapshot, _) in CASES.items()]
    naming = {name for name, text in (*constructions(), *printed) if re.search(r"`bookkeeper |_command\(", text)}
    assert not naming & WITHOUT_COMMAND
