# Alerts for BookKeeper; see docs/operate/monitoring.md. Test changes with `promtool test rules alerts_test.yml`.
groups:
  - name: bookkeeper
    rules:
      - alert: BookKeeperProcessDown
        expr: up{job=~"bookkeeper.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: "Check the process, and the token and certificates of Prometheus."

      - alert: BookKeeperNodeProcessDown
        expr: supervised_process_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.process }} of {{ $labels.instance }} is not running"
          description: "The node's log gives the cause."

      - alert: BookKeeperEtcdVoterMissing
        expr: max by (job) (etcd_serving_voters) < 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Serving voters of etcd: {{ $value }} of 3"
          description: "Stop no other machine. `bookkeeper cluster status` shows which voter is missing, and why."

      - alert: BookKeeperGatewayDown
        expr: gateway_up == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Native profiles cannot use the gateway of {{ $labels.instance }}"
          description: "Another program has its port, by default 2381. Stop that program, and the node takes the port."

      - alert: BookKeeperBookieDown
        expr: max by (job) (cluster_bookies{state="down"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Bookies down: {{ $value }}"
          description: "`bookkeeper doctor` names them. Restart or decommission them."

      - alert: BookKeeperTooFewWritableBookies
        expr: max by (job) (cluster_bookies{state="writable"}) < 3
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Writable bookies: {{ $value }}"
          description: "Ledgers with ensemble size 3 cannot be created. Start bookies or free disk space."

      - alert: BookKeeperMetadataStoreUnreachable
        expr: metadata_session_connected == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach the metadata store"
          description: "Check the store and the network. Ledgers cannot be created, closed or repaired without it."

      - alert: BookKeeperMetadataStoreFilling
        expr: max by (job, member) (cluster_metadata_bytes / cluster_metadata_quota_bytes) >= 0.7
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "etcd at {{ $labels.member }} uses {{ $value | humanizePercentage }} of its quota"
          description: "At the quota it refuses all changes. `bookkeeper doctor` names the largest users and prints the remedy."

      - alert: BookKeeperMetadataStoreAlarm
        expr: max by (job, alarm) (cluster_metadata_alarm) == 1
        labels: {severity: critical}
        annotations:
          summary: "etcd has the alarm {{ $labels.alarm }}"
          description: "No ledger, segment or topic can be created. `bookkeeper doctor` prints the remedy."

      - alert: BookKeeperMetadataBackupOverdue
        expr: max by (job) (cluster_backup_age_seconds and cluster_backup_overdue == 1)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The newest metadata backup is {{ $value | humanizeDuration }} old"
          description: "A restore would lose all ledgers that were created since. Run `bookkeeper doctor`."

      - alert: BookKeeperMetadataBackupFailing
        expr: max by (job) (cluster_backups_failing) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Machines that cannot back up the metadata: {{ $value }}"
          description: "`bookkeeper doctor` names them and gives the cause."

      - alert: BookKeeperBookieNotRegistered
        expr: bookie_SERVER_STATUS == -1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running but not registered"
          description: "It is still starting, or its session has expired. See its log."

      - alert: BookKeeperBookieReadOnly
        expr: bookie_SERVER_STATUS == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is read-only"
          description: "A disk is full or hangs, or an operator set this mode. Run `bookkeeper doctor`."

      - alert: BookKeeperDiskNearlyFull
        expr: bookie_disk_usable_bytes / bookie_disk_total_bytes < 0.15 unless bookie_disk_full == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.dir }} on {{ $labels.instance }} has less than 15% free"
          description: "Add disk space or bookies, or delete data: `bookkeeper doctor` shows what holds the space."

      - alert: BookKeeperDiskFull
        expr: bookie_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.dir }} on {{ $labels.instance }} is full"
          description: "Free or add disk space. Do not delete the bookie's files by hand."

      - alert: BookKeeperDiskFailed
        expr: bookie_disk_failed == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.dir }} on {{ $labels.instance }} has failed"
          description: "Run `bookkeeper doctor`, and restore or remove the disk."

      - alert: BookKeeperDiskStalled
        expr: bookie_disk_stalled == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Syncs in {{ $labels.dir }} on {{ $labels.instance }} do not return"
          description: "Check the disk. If it stays stuck, kill the bookie, so that autorecovery replaces it."

      - alert: BookKeeperInodesNearlyExhausted
        expr: bookie_disk_free_inodes / bookie_disk_total_inodes < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.dir }} on {{ $labels.instance }} has less than 10% of its inodes free"
          description: "Remove files that are not the bookie's, or delete data."

      - alert: BookKeeperCertificateExpiring
        expr: tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate in {{ $labels.file }} on {{ $labels.instance }} expires within two weeks"
          description: "Renew it. Peers reject an expired certificate."

      - alert: BookKeeperEntriesNotRestored
        expr: bookie_unrestored_ledgers > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} finds no copy of entries that it has lost"
          description: "`bookkeeper doctor` names the ledgers. Start their other bookies."

      - alert: BookKeeperMisplacedLedgers
        expr: max by (job) ({__name__=~"(replication_)?auditor_NUM_LEDGERS_NOT_ADHERING_TO_PLACEMENT_POLICY"}) > 0
        for: 60m
        labels: {severity: warning}
        annotations:
          summary: "Ledgers that do not satisfy the placement policy: {{ $value }}"
          description: "Losing one rack can make them unreadable. Run `bookkeeper doctor`."

      - alert: BookKeeperAutorecoveryDown
        expr: autorecovery_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Autorecovery on {{ $labels.instance }} is not working"
          description: "It is enabled, but cannot start or has no metadata session. See its log."

      - alert: BookKeeperNoAuditor
        expr: count by (job) (metadata_session_connected == 1) unless on (job) autorecovery_is_auditor == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No auditor, so lost bookies are not detected"
          description: "Run `bookkeeper autorecovery`, and scrape it in the same job as the bookies."

      - alert: BookKeeperRepairDisabled
        expr: min by (job) (cluster_repair_enabled) == 0
        for: 60m
        labels: {severity: warning}
        annotations:
          summary: "Autorecovery has been disabled for an hour"
          description: "Run `bookkeeper repair resume` after maintenance."

      - alert: BookKeeperUnderReplicatedLedgers
        expr: max by (job) (cluster_underreplicated_ledgers) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Ledgers waiting for repair: {{ $value }}"
          description: "Do not stop further bookies. `bookkeeper console` shows the progress."

      - alert: BookKeeperBookieLagging
        expr: max by (job, slow_bookie) (cluster_bookie_lagging) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Bookie {{ $labels.slow_bookie }} is too slow for its writers, so copies are missing"
          description: "Check its network link and journal disk, and stop no other bookie. Run `bookkeeper doctor`."

      - alert: BookKeeperMachineDemoted
        expr: max by (job, slow_machine) (cluster_machine_demoted) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Machine {{ $labels.slow_machine }} is slow, so it leads no partition and repairs nothing"
          description: "Check its network link and journal disk, and stop no other machine. Run `bookkeeper doctor`."

      - alert: BookKeeperRepairOverdue
        expr: max by (job) (cluster_underreplicated_oldest_seconds) > 3600
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A ledger has waited for repair for over an hour"
          description: "Repair needs a spare writable bookie and a readable replica. Run `bookkeeper doctor`."

      - alert: BookKeeperEntriesWithoutReplica
        expr: max by (job) ({__name__=~"(replication_)?auditor_NUM_LEDGERS_HAVING_NO_REPLICA_OF_AN_ENTRY"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Ledgers with an entry that no bookie reports: {{ $value }}"
          description: "Restart the lost bookies with their disks, and see the auditor's log."

      - alert: BookKeeperCorruptionNotRepaired
        expr: increase(scrubber_entriesNotRepaired[1h]) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} could not repair corrupt entries"
          description: "Its log names them. Check its disk and the other replicas."

      - alert: BookKeeperSlowJournal
        expr: max by (job, instance) (bookie_journal_JOURNAL_SYNC{success="true", quantile="0.99"}) > 250
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 of journal syncs on {{ $labels.instance }} exceeds 250 ms"
          description: "Check the journal's disk for faults and competing I/O."

  # A cluster without a bucket has none of these series.
  - name: bookkeeper-bucket
    rules:
      - alert: BookKeeperBucketContested
        expr: max by (job) (cluster_bucket_contested) == 1
        labels: {severity: critical}
        annotations:
          summary: "Two copies of the cluster have written to its bucket"
          description: "Nothing is deleted from it. Stop the copy, and run `bookkeeper tier claim` on the cluster that is to own it."

      - alert: BookKeeperBucketNotOwned
        expr: min by (job) (cluster_bucket_owned) == 0
        labels: {severity: critical}
        annotations:
          summary: "The cluster does not own its bucket"
          description: "Nothing is uploaded or evicted. `bookkeeper tier status` gives the cause and the remedy."

      - alert: BookKeeperBucketDamaged
        expr: max by (job) (cluster_bucket_damaged_ledgers) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Ledgers with missing or corrupt objects in the bucket: {{ $value }}"
          description: "Autorecovery uploads them again if copies are left. Run `bookkeeper doctor`."

      - alert: BookKeeperBucketFailing
        expr: max by (job) (cluster_bucket_failing_servers) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Servers whose work on the bucket fails: {{ $value }}"
          description: "Reads of evicted entries may fail, and the disks may fill. `bookkeeper tier status` gives the cause."

      # The age is infinite until the first point, which follows the upload of the cluster's history.
      - alert: BookKeeperRecoveryPointStale
        expr: min by (job) (cluster_bucket_recovery_point_age_seconds) > 300
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The bucket has no recovery point from the last five minutes"
          description: "The loss of this site would lose all that is newer. `bookkeeper tier status` gives the cause."

      - alert: BookKeeperRecoveryPointIncomplete
        expr: max by (job) (cluster_bucket_incomplete_ledgers) > 0
        labels: {severity: critical}
        annotations:
          summary: "Ledgers that may lack acknowledged entries in the recovery point: {{ $value }}"
          description: "A new site could have torn transactions. Start the bookies that `bookkeeper tier status` names."

      - alert: BookKeeperBucketWithoutWorker
        expr: max by (job) (cluster_bucket_workers) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No process uploads ledgers to the bucket"
          description: "See the log of autorecovery, which does the uploads."

      - alert: BookKeeperBucketUploadsOverdue
        expr: max by (job) (cluster_bucket_waiting_oldest_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A closed ledger has waited for its upload for over an hour"
          description: "Bookies cannot evict it, so their disks fill. Run `bookkeeper doctor`."

      - alert: BookKeeperBucketDeletionsStalled
        expr: max by (job) (cluster_bucket_deletions_stalled) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Deleted ledgers are not being removed from the bucket"
          description: "Their records stay stored. Run `bookkeeper doctor`."

  - name: bookkeeper-brokers
    rules:
      # A partition's leader and a group's coordinator are usually different brokers.
      - record: broker_group_lag
        expr: >-
          clamp_min(
            max by (job, topic, partition) (broker_log_end_offset)
            - on (job, topic, partition) group_right
            max by (job, group, topic, partition) (broker_group_committed_offset), 0)

      - alert: BookKeeperBrokerNotRegistered
        expr: broker_registered == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The broker {{ $labels.instance }} is running but not registered"
          description: "It serves nothing until it reaches the metadata store and the bookies, and its machine is not demoted. See its log."

      - alert: BookKeeperPartitionsOffline
        expr: max by (job) (broker_cluster_offline_partitions) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Partitions without a leader: {{ $value }}"
          description: "`bookkeeper doctor` names them. See the log of the oldest broker."

      - alert: BookKeeperPartitionsRecovering
        expr: broker_recovering_partitions + broker_loading_coordinators > 0 or broker_unwritable_coordinators > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The broker {{ $labels.instance }} cannot take over partitions or groups"
          description: "Recovery needs enough running bookies. Run `bookkeeper doctor`."

      - alert: BookKeeperBrokerStorageErrors
        expr: sum by (job, instance, api) (rate(broker_partition_errors_total{error=~"KAFKA_STORAGE_ERROR|REQUEST_TIMED_OUT|NOT_ENOUGH_REPLICAS"}[2m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.api }} requests keep failing on {{ $labels.instance }}"
          description: "Bookies are unavailable, or another writer holds a partition. See the broker's log."

      - alert: BookKeeperConsumerOutOfRange
        expr: sum by (job, instance) (increase(broker_partition_errors_total{api="Fetch",error="OFFSET_OUT_OF_RANGE"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A consumer has fetched an offset outside the log on {{ $labels.instance }}"
          description: "It may have missed deleted records. The broker's log names them."

      - alert: BookKeeperTopicCompactionFails
        expr: broker_uncleanable_partitions > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The broker {{ $labels.instance }} cannot compact some partitions"
          description: "They keep growing. The broker's log names them and gives the reason."

      - alert: BookKeeperConsumerGroupStalled
        expr: count by (job, group, topic) (broker_group_lag > 0 unless max by (job, group, topic, partition) (changes(broker_group_committed_offset[5m])) > 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The group {{ $labels.group }} has stopped consuming {{ $labels.topic }}"
          description: "`bookkeeper group info` shows its members. Restart them, or delete an unused group. By default, this alert ends after a day without members and commits."

      - alert: BookKeeperConsumerGroupLagging
        expr: sum by (job, group, topic) (broker_group_lag) > 100000
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The group {{ $labels.group }} is far behind in {{ $labels.topic }}"
          description: "Add consumers before retention deletes unread records. See `bookkeeper group info`."
