"""For each row of docs/concepts/guarantees.md, its case in the gate and a deliberate bug that must fail that case.

`tests/ci/test_guarantees.py` checks that no row is missing here. Every process of a case imports this module, so the
patches import what they change.
"""

from .registry import mutation, returning
from .searches import GateCase

SIMULATED = "tests/simulation/test_guarantees.py"

CASES: dict[str, str] = {}
"""The id of each guarantee's test in the gate, by words that only the guarantee's sentence has."""


def breaks(words, test_id, error):
    """Register a bug that breaks a guarantee. The test must then fail with a message that matches `error`."""
    CASES[words] = test_id
    return lambda patch: mutation(GateCase(test_id, error, patch))(patch)


@breaks(
    "survives a power cut",
    f"{SIMULATED}::test_acknowledged_entries_survive_a_power_cut_of_all_machines",
    "acknowledged",
)
def the_journal_is_never_synced(monkeypatch):
    from .ledgers import journal_does_not_sync

    journal_does_not_sync(monkeypatch)


@breaks(
    "loss of one machine's disks",
    f"{SIMULATED}::test_writes_continue_and_no_entry_is_lost_when_each_machine_loses_its_disks_in_turn",
    "replicas are missing",
)
def a_refill_copies_no_entry(monkeypatch):
    monkeypatch.setattr("bookkeeper.bookie.repair.refill.Refill._copy_batches", returning([]))


@breaks(
    "ledger that is taken over",
    f"{SIMULATED}::test_a_takeover_keeps_an_acknowledged_entry_that_the_quickest_bookie_lacks",
    "acknowledged",
)
def a_takeover_believes_the_first_bookie_that_lacks_an_entry(monkeypatch):
    from .ledgers import the_first_denial_ends_recovery

    the_first_denial_ends_recovery(monkeypatch)


@breaks(
    "stream's reader gets each",
    f"{SIMULATED}::test_a_reader_that_resumes_gets_each_record_once_although_writers_and_a_bookie_die",
    "records are missing or repeated",
)
def a_resumed_reader_skips_segments(monkeypatch):
    from .streams import readers_skip_to_the_newest_segment

    readers_skip_to_the_newest_segment(monkeypatch)


@breaks(
    "Kafka producer's delivered records",
    f"{SIMULATED}::test_a_batch_that_is_sent_again_to_a_new_leader_is_stored_once",
    "records are missing or repeated",
)
def a_new_leader_knows_no_producer(monkeypatch):
    from .broker import producer_state_is_not_loaded

    producer_state_is_not_loaded(monkeypatch)


@breaks(
    "transaction's records all become readable",
    f"{SIMULATED}::test_a_transaction_across_partitions_and_leaders_is_read_entirely_or_not_at_all",
    "a part of a transaction is readable",
)
def consumers_read_into_an_open_transaction(monkeypatch):
    from .transactions import the_stable_offset_is_one_too_high

    the_stable_offset_is_one_too_high(monkeypatch)


@breaks(
    "read the same records",
    "tests/integration/test_readers_agree.py::test_spark_batch[completed-hidden]",
    r"assert \[\(0, ",
)
def spark_reads_aborted_records(monkeypatch):
    monkeypatch.setattr("bookkeeper.spark.streaming.record_columns.shown", lambda visibility, offsets: offsets >= 0)


@breaks(
    "Spark query writes each row once",
    "tests/unit/spark/test_writing.py::test_a_batch_for_several_streams_is_published_once",
    "Left contains 6 more items",
)
def a_repeated_batch_is_written_again(monkeypatch):
    from .sinks import repeated_epochs_are_published_again

    repeated_epochs_are_published_again(monkeypatch)


@breaks(
    "applies each record once",
    "tests/tables/test_exactly_once.py::test_a_second_job_on_the_same_table_doubles_nothing[delta-plain]",
    r"assert \[\(0,\), \(0,\)",
)
def a_restarted_table_job_ignores_its_checkpoint(monkeypatch):
    from dataclasses import replace

    from bookkeeper.tables.table import Table

    def from_the_start(self, read=Table._read_checkpoint):
        read(self)
        if not vars(self).setdefault("was_loaded", False):
            self.state, self.was_loaded = replace(self.state, offset=None), True

    monkeypatch.setattr(Table, "_read_checkpoint", from_the_start)


@breaks(
    "equals its PostgreSQL source",
    "tests/tables/test_captured.py::test_the_table_has_the_rows_of_the_database[json-delta-merge-on-read-False]",
    r"of row \d+ is .*, not ",
)
def an_update_loses_the_long_values_that_it_omits(monkeypatch):
    monkeypatch.setattr("bookkeeper.tables.serde.decoding.unavailable_fields", lambda row: [])


@breaks(
    "keep their acknowledged records and commits",
    f"{SIMULATED}::test_records_and_commits_after_the_backup_survive_the_loss_of_the_store",
    "records or commits are lost",
)
def a_restore_ignores_the_newest_segment(monkeypatch):
    from bookkeeper.restoring.chain import Chain

    monkeypatch.setattr(Chain, "_winners", lambda self, last, winners=Chain._winners: winners(self, last)[1:])


@breaks(
    "deleted or revoked stays so",
    "tests/simulation/test_restored_decisions.py::test_revocations_are_repeated_and_uncertain_grants_are_not",
    "User:left",
)
def a_restore_brings_revoked_acls_back(monkeypatch):
    monkeypatch.setattr("bookkeeper.restoring.roll_forward.restore_acls", returning(None))


@breaks(
    "No restore undoes a revocation",
    "tests/simulation/test_restored_rights.py::test_a_revocation_survives_whatever_becomes_of_its_receipt[True-deleted]",
    "User:left",
)
def a_restore_ignores_the_copy_of_the_acls(monkeypatch):
    monkeypatch.setattr("bookkeeper.restoring.roll_forward.revoke_copied_acls", returning(None))


@breaks(
    "keeps a subscriber's unread records",
    "tests/simulation/test_restored_rights.py::test_rewinds_and_deletions_of_subscribers_are_repeated[1]",
    "rewound",
)
def a_restore_forgets_the_changes_of_subscribers(monkeypatch):
    monkeypatch.setattr("bookkeeper.restoring.subscribers.RestoredSubscribers.restore", returning(None))


@breaks(
    "survives the loss of the whole site",
    "tests/simulation/test_new_sites.py::test_a_new_site_has_whole_transactions_although_their_producer_goes_on",
    "a transaction is torn",
)
def a_producer_continues_at_a_new_site(monkeypatch):
    monkeypatch.setattr("bookkeeper.restoring.roll_forward.retire_producers", returning(None))


@breaks(
    "Retention deletes nothing early",
    "tests/simulation/test_machine_clocks.py::test_many_bookies_do_not_outvote_more_machines",
    "assert True == False",
)
def one_machine_decides_the_time(monkeypatch):
    from .combined import any_two_bookies_decide_the_time

    any_two_bookies_decide_the_time(monkeypatch)


@breaks(
    "No port serves data without credentials",
    "tests/integration/test_secure_cluster.py::test_no_port_of_a_node_serves_data_without_credentials",
    "served without credentials",
)
def servers_accept_clients_without_a_certificate(monkeypatch):
    import ssl

    from bookkeeper.security import tls

    def lenient(options, server, build=tls._build):
        context, *others = build(options, server)
        if server and options.require_client_certificate:
            context.verify_mode = ssl.CERT_OPTIONAL
        return context, *others

    monkeypatch.setattr(tls, "_build", lenient)
