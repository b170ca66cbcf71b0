"""Assigns each test to exactly one stage. A new test is in `standard` unless its marks or its path say otherwise."""

import pytest

STAGES = ("quick", "standard", "interop", "long")

QUICK = (
    "tests/broker/test_python_clients.py::test_confluent_records_round_trip_and_native_readers_agree",
    "tests/conformance/test_ledgers.py",
    "tests/conformance/test_streams.py",
    "tests/conformance/test_tree.py",
    "tests/deploy/test_hosts.py",
    "tests/integration/test_readme.py",
    "tests/mutations/test_mutations.py::test_the_patch_applies",
    "tests/releases/test_surface.py",
    "tests/scenarios/",
    "tests/simulation/test_admin.py",
    "tests/simulation/test_broker.py::test_no_record_or_commit_is_lost_duplicated_or_reordered",
    "tests/simulation/test_combined.py::test_nothing_is_lost",
    "tests/simulation/test_seeds.py",
    "tests/simulation/test_streams.py",
    "tests/spark/test_read.py::test_every_column_of_every_entry",
    "tests/tables/test_captured.py",
    "tests/test_architecture.py",
    "tests/test_links.py",
    "tests/test_references.py",
    "tests/test_state_tables.py",
    "tests/unit/http_api/test_http.py",
    "tests/unit/autorecovery/",
    "tests/unit/bookie/journal/",
    "tests/unit/bookie/server/",
    "tests/unit/bookie/storage/test_engine_conformance.py",
    "tests/unit/broker/test_codec.py",
    "tests/unit/broker/test_groups.py",
    "tests/unit/broker/test_partitions.py",
    "tests/unit/broker/test_producers.py",
    "tests/unit/broker/test_topics.py",
    "tests/unit/cli/test_append.py",
    "tests/unit/cli/test_instances.py",
    "tests/unit/cli/test_shell.py",
    "tests/unit/client/",
    "tests/unit/console/",
    "tests/unit/doctor/",
    "tests/unit/metadata/",
    "tests/unit/node/",
    "tests/unit/protocol/",
    "tests/unit/quorum/",
    "tests/unit/runtime/",
    "tests/unit/security/test_handshake.py",
    "tests/unit/spark/test_record_arrays.py",
    "tests/unit/streams/",
    "tests/unit/sync/",
    "tests/unit/test_compiled.py::test_variable_selects_the_build",  # fails if compiling has failed
    "tests/unit/test_config.py",
)
"""Prefixes of the test ids in `make test`, which should take about five minutes on two cores."""

NOT_QUICK = {"slow", "zookeeper", "zookeeper_server", "etcd", "etcd_server"}
INTEROP = ("tests/interop/", "tests/broker/")
"""The directories that `make test-interop` collects."""


def stage_of(test_id, marks, needs=()):
    """Return a test's stage. `needs` names its fixtures and its metadata store."""
    if "long" in marks:
        return "long"
    if "interop" in marks:
        if not test_id.startswith(INTEROP):
            raise pytest.UsageError(f"no stage would run the interop test {test_id}: move it to {' or '.join(INTEROP)}")
        return "interop"
    return "quick" if test_id.startswith(QUICK) and NOT_QUICK.isdisjoint({*marks, *needs}) else "standard"


def may_hold_quick_tests(path):
    return any(path.startswith(prefix) or prefix.startswith(path) for prefix in QUICK)
