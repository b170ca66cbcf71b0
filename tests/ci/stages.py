"""Assigns each test to exactly one stage. The gate has all stages but `long`, and the release set has them all.

A new test is in `standard`, and so in the gate, unless its marks or its path say otherwise.
"""

from collections import defaultdict
from pathlib import Path

import pytest

STAGES = ("quick", "standard", "interop", "end-to-end", "long")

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
    "tests/simulation/test_combined.py::test_nothing_is_lost[0]",
    "tests/simulation/test_guarantees.py",
    "tests/simulation/test_new_sites.py::test_a_new_site_has_whole_transactions_although_their_producer_goes_on",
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
    "tests/unit/broker/test_restored_partitions.py",
    "tests/unit/broker/test_topic_requests.py",
    "tests/unit/bucket/",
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
    "tests/unit/spark/test_ingest_times.py",
    "tests/unit/spark/test_record_arrays.py",
    "tests/unit/streams/",
    "tests/unit/sync/",
    "tests/unit/test_compiled.py::test_variable_selects_the_build",  # fails if compiling has failed
    "tests/unit/test_config.py",
)
"""Prefixes of the test ids in `make test`, which must take at most five minutes on two cores and always pass."""

TOO_SLOW_FOR_QUICK = (
    "tests/simulation/test_seeds.py::test_random_seeds_pass[2]",
    "tests/simulation/test_seeds.py::test_random_seeds_pass[3]",
    "tests/tables/test_captured.py::test_the_table_has_the_rows_of_the_database[flattened-",
    "tests/unit/metadata/test_ledger_serde.py::test_any_record_comes_back_equal",
    "tests/unit/node/test_containers.py::test_crashes_and_losses_form_no_second_cluster_while_one_copy_survives",
    "tests/unit/streams/test_backup.py",
    "tests/unit/streams/test_merging.py",
    "tests/unit/streams/test_windows.py",
)
"""These are in `standard`, like the tests marked `slow`."""

NOT_QUICK = {"slow", "zookeeper", "zookeeper_server", "etcd", "etcd_server"}
INTEROP = ("tests/interop/", "tests/broker/")
"""The directories that `make test-interop` collects."""

END_TO_END = (
    "tests/deploy/test_whole_path.py::test_the_tables_equal_the_database_after_a_power_cut",
    "tests/spark/test_tutorial.py::test_a_topic_becomes_a_table_that_follows_it",
)
"""The tests that the gate runs although they are marked `long`."""

LATER_CASES = "[1:]"
RELEASE_ONLY = frozenset(
    line for line in Path(__file__).with_name("release_only.txt").read_text().splitlines() if line.startswith("tests/")
)
"""Slow tests that the gate leaves out, like those marked `long`. That file describes its lines."""


def is_release_only(test_id, is_first_case):
    function = test_id.partition("[")[0]
    return not RELEASE_ONLY.isdisjoint([test_id, function, *([] if is_first_case else [function + LATER_CASES])])


def stage_of(test_id, marks, needs=(), *, is_first_case=True):
    """Return a test's stage. `needs` names its fixtures and its metadata store."""
    if "long" in marks:
        return "end-to-end" if test_id.partition("[")[0] in END_TO_END else "long"
    if is_release_only(test_id, is_first_case):
        return "long"
    if "interop" in marks:
        if not test_id.startswith(INTEROP):
            raise pytest.UsageError(f"no stage would run the interop test {test_id}: move it to {' or '.join(INTEROP)}")
        return "interop"
    is_listed = test_id.startswith(QUICK) and not test_id.startswith(TOO_SLOW_FOR_QUICK)
    return "quick" if is_listed and NOT_QUICK.isdisjoint({*marks, *needs}) else "standard"


def may_hold(stage, path):
    """Whether a file or directory must be collected for a stage."""
    prefixes = {"quick": QUICK, "interop": INTEROP, "end-to-end": END_TO_END}.get(stage, [""])
    return any(path.startswith(prefix) or prefix.startswith(path) for prefix in prefixes)


def by_file(test_ids):
    files = defaultdict(list)
    for test_id in test_ids:
        files[test_id.partition("::")[0]].append(test_id)
    return files
