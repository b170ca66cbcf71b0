# Each fault starts at minute 15. Its alert is silent before that and during the `for` period, and then fires.
rule_files:
  - alerts.yml

tests:
  - interval: 1m
    input_series:
      - series: up{job="bookkeeper",instance="b1"}
        values: 1+0x14 0+0x2
    alert_rule_test:
      - {alertname: BookKeeperProcessDown, eval_time: 15m, exp_alerts: []}
      - alertname: BookKeeperProcessDown
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, instance: b1}
            exp_annotations:
              summary: "b1 cannot be scraped"
              description: "Check the process, and the token and certificates of Prometheus."

  - interval: 1m
    input_series:
      - series: supervised_process_up{job="bookkeeper",instance="b1",process="backup"}
        values: 1+0x14 0+0x6
    alert_rule_test:
      - {alertname: BookKeeperNodeProcessDown, eval_time: 19m, exp_alerts: []}
      - alertname: BookKeeperNodeProcessDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, instance: b1, process: backup}
            exp_annotations:
              summary: "backup of b1 is not running"
              description: "The node's log gives the cause."

  - interval: 1m
    input_series:
      - series: cluster_bookies{job="bookkeeper",instance="b1",state="down"}
        values: 0+0x14 2+0x2
    alert_rule_test:
      - {alertname: BookKeeperBookieDown, eval_time: 15m, exp_alerts: []}
      - alertname: BookKeeperBookieDown
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper}
            exp_annotations:
              summary: "Bookies down: 2"
              description: "`bookkeeper doctor` names them. Restart or decommission them."

  - interval: 1m
    input_series:
      - series: cluster_bookies{job="bookkeeper",instance="b1",state="writable"}
        values: 3+0x14 2+0x3
    alert_rule_test:
      - {alertname: BookKeeperTooFewWritableBookies, eval_time: 16m, exp_alerts: []}
      - alertname: BookKeeperTooFewWritableBookies
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper}
            exp_annotations:
              summary: "Writable bookies: 2"
              description: "Ledgers with ensemble size 3 cannot be created. Start bookies or free disk space."

  - interval: 1m
    input_series:
      - series: cluster_backup_age_seconds{job="bookkeeper",instance="b1"}
        values: 660+60x20
      - series: cluster_backup_overdue{job="bookkeeper",instance="b1"}
        values: 0+0x14 1+0x5
    alert_rule_test:
      - {alertname: BookKeeperMetadataBackupOverdue, eval_time: 19m, exp_alerts: []}
      - alertname: BookKeeperMetadataBackupOverdue
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper}
            exp_annotations:
              summary: "The newest metadata backup is 31m 0s old"
              description: "A restore would lose all ledgers that were created since. Run `bookkeeper doctor`."

  - interval: 1m
    input_series:
      - series: cluster_backups_failing{job="bookkeeper",instance="b1"}
        values: 0+0x14 1+0x5
    alert_rule_test:
      - {alertname: BookKeeperMetadataBackupFailing, eval_time: 19m, exp_alerts: []}
      - alertname: BookKeeperMetadataBackupFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper}
            exp_annotations:
              summary: "Machines that cannot back up the metadata: 1"
              description: "`bookkeeper doctor` names them and gives the cause."

  - interval: 1m
    input_series:
      - series: metadata_session_connected{job="bookkeeper",instance="b1"}
        values: 1+0x14 0+0x2
    alert_rule_test:
      - {alertname: BookKeeperMetadataStoreUnreachable, eval_time: 15m, exp_alerts: []}
      - alertname: BookKeeperMetadataStoreUnreachable
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper, instance: b1}
            exp_annotations:
              summary: "b1 cannot reach the metadata store"
              description: "Check the store and the network. Ledgers cannot be created, closed or repaired without it."

  - interval: 1m
    input_series:
      - series: bookie_SERVER_STATUS{job="bookkeeper",instance="b1"}
        values: 0+0x14 -1+0x6
    alert_rule_test:
      - {alertname: BookKeeperBookieNotRegistered, eval_time: 19m, exp_alerts: []}
      - alertname: BookKeeperBookieNotRegistered
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, instance: b1}
            exp_annotations:
              summary: "b1 is running but not registered"
              description: "It is still starting, or its session has expired. See its log."

  - interval: 1m
    input_series:
      - series: bookie_SERVER_STATUS{job="bookkeeper",instance="b1"}
        values: 1+0x14 0+0x6
    alert_rule_test:
      - {alertname: BookKeeperBookieReadOnly, eval_time: 19m, exp_alerts: []}
      - alertname: BookKeeperBookieReadOnly
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, instance: b1}
            exp_annotations:
              summary: "b1 is read-only"
              description: "A disk is full or hangs, or an operator set this mode. Run `bookkeeper doctor`."

  - interval: 1m
    input_series:
      - series: bookie_disk_usable_bytes{job="bookkeeper",instance="b1",kind="ledger",dir="/data"}
        values: 20+0x14 10+0x11
      - series: bookie_disk_total_bytes{job="bookkeeper",instance="b1",kind="ledger",dir="/data"}
        values: 100+0x14 100+0x11
      - series: bookie_disk_full{job="bookkeeper",instance="b1",kind="ledger",dir="/data"}
        values: 0+0x14 0+0x11
    alert_rule_test:
      - {alertname: BookKeeperDiskNearlyFull, eval_time: 24m, exp_alerts: []}
      - alertname: BookKeeperDiskNearlyFull
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, instance: b1, kind: ledger, dir: /data}
            exp_annotations:
              summary: "/data on b1 has less than 15% free"
              description: "Add disk space or bookies, or delete data: `bookkeeper doctor` shows what holds the space."

  - interval: 1m
    input_series:
      - series: bookie_disk_full{job="bookkeeper",instance="b1",kind="ledger",dir="/data"}
        values: 0+0x14 1+0x2
    alert_rule_test:
      - {alertname: BookKeeperDiskFull, eval_time: 15m, exp_alerts: []}
      - alertname: BookKeeperDiskFull
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper, instance: b1, kind: ledger, dir: /data}
            exp_annotations:
              summary: "/data on b1 is full"
              description: "Free or add disk space. Do not delete the bookie's files by hand."

  - interval: 1m
    input_series:
      - series: autorecovery_up{job="bookkeeper",instance="b1"}
        values: 1+0x14 0+0x6
    alert_rule_test:
      - {alertname: BookKeeperAutorecoveryDown, eval_time: 19m, exp_alerts: []}
      - alertname: BookKeeperAutorecoveryDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, instance: b1}
            exp_annotations:
              summary: "Autorecovery on b1 is not working"
              description: "It is enabled, but cannot start or has no metadata session. See its log."

  - interval: 1m
    input_series:
      - series: metadata_session_connected{job="bookkeeper",instance="b1"}
        values: 1+0x14 1+0x6
      - series: autorecovery_is_auditor{job="bookkeeper",instance="b1"}
        values: 1+0x14 0+0x6
    alert_rule_test:
      - {alertname: BookKeeperNoAuditor, eval_time: 19m, exp_alerts: []}
      - alertname: BookKeeperNoAuditor
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper}
            exp_annotations:
              summary: "No auditor, so lost bookies are not detected"
              description: "Run `bookkeeper autorecovery`, and scrape it in the same job as the bookies."

  - interval: 1m
    input_series:
      - series: cluster_repair_enabled{job="bookkeeper",instance="b1"}
        values: 1+0x14 0+0x61
    alert_rule_test:
      - {alertname: BookKeeperRepairDisabled, eval_time: 74m, exp_alerts: []}
      - alertname: BookKeeperRepairDisabled
        eval_time: 75m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper}
            exp_annotations:
              summary: "Autorecovery has been disabled for an hour"
              description: "Run `bookkeeper repair resume` after maintenance."

  - interval: 1m
    input_series:
      - series: cluster_underreplicated_ledgers{job="bookkeeper",instance="b1"}
        values: 0+0x14 2+0x11
    alert_rule_test:
      - {alertname: BookKeeperUnderReplicatedLedgers, eval_time: 24m, exp_alerts: []}
      - alertname: BookKeeperUnderReplicatedLedgers
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper}
            exp_annotations:
              summary: "Ledgers waiting for repair: 2"
              description: "Do not stop further bookies. `bookkeeper console` shows the progress."

  - interval: 1m
    input_series:
      - series: cluster_underreplicated_oldest_seconds{job="bookkeeper",instance="b1"}
        values: 600+0x14 4000+0x6
    alert_rule_test:
      - {alertname: BookKeeperRepairOverdue, eval_time: 19m, exp_alerts: []}
      - alertname: BookKeeperRepairOverdue
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper}
            exp_annotations:
              summary: "A ledger has waited for repair for over an hour"
              description: "Repair needs a spare writable bookie and a readable replica. Run `bookkeeper doctor`."

  - interval: 1m
    input_series:
      - series: replication_auditor_NUM_LEDGERS_HAVING_NO_REPLICA_OF_AN_ENTRY{job="bookkeeper",instance="b1"}
        values: 0+0x14 2+0x2
    alert_rule_test:
      - {alertname: BookKeeperEntriesWithoutReplica, eval_time: 15m, exp_alerts: []}
      - alertname: BookKeeperEntriesWithoutReplica
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper}
            exp_annotations:
              summary: "Ledgers with an entry that no bookie reports: 2"
              description: "Restart the lost bookies with their disks, and see the auditor's log."

  - interval: 1m
    input_series:
      - series: scrubber_entriesNotRepaired{job="bookkeeper",instance="b1"}
        values: 0+0x14 2+0x2
    alert_rule_test:
      - {alertname: BookKeeperCorruptionNotRepaired, eval_time: 15m, exp_alerts: []}
      - alertname: BookKeeperCorruptionNotRepaired
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper, instance: b1}
            exp_annotations:
              summary: "b1 could not repair corrupt entries"
              description: "Its log names them. Check its disk and the other replicas."

  - interval: 1m
    input_series:
      - series: bookie_journal_JOURNAL_SYNC{job="bookkeeper",instance="b1",success="true",quantile="0.99"}
        values: 5+0x14 400+0x11
    alert_rule_test:
      - {alertname: BookKeeperSlowJournal, eval_time: 24m, exp_alerts: []}
      - alertname: BookKeeperSlowJournal
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, instance: b1}
            exp_annotations:
              summary: "The p99 of journal syncs on b1 exceeds 250 ms"
              description: "Check the journal's disk for faults and competing I/O."

  - interval: 1m
    input_series:
      - series: bookie_disk_failed{job="bookkeeper",instance="b1",dir="/l"}
        values: 0+0x14 1+0x2
    alert_rule_test:
      - {alertname: BookKeeperDiskFailed, eval_time: 14m, exp_alerts: []}
      - alertname: BookKeeperDiskFailed
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, instance: b1, dir: /l}
            exp_annotations:
              summary: "/l on b1 has failed"
              description: "Run `bookkeeper doctor`, and restore or remove the disk."

  - interval: 1m
    input_series:
      - series: bookie_disk_stalled{job="bookkeeper",instance="b1",dir="/j"}
        values: 0+0x14 1+0x2
    alert_rule_test:
      - {alertname: BookKeeperDiskStalled, eval_time: 15m, exp_alerts: []}
      - alertname: BookKeeperDiskStalled
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper, instance: b1, dir: /j}
            exp_annotations:
              summary: "Syncs in /j on b1 do not return"
              description: "Check the disk. If it stays stuck, kill the bookie, so that autorecovery replaces it."

  - interval: 1m
    input_series:
      - series: bookie_disk_free_inodes{job="bookkeeper",instance="b1",dir="/l"}
        values: 500+0x14 50+0x11
      - series: bookie_disk_total_inodes{job="bookkeeper",instance="b1",dir="/l"}
        values: 1000+0x26
    alert_rule_test:
      - {alertname: BookKeeperInodesNearlyExhausted, eval_time: 24m, exp_alerts: []}
      - alertname: BookKeeperInodesNearlyExhausted
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, instance: b1, dir: /l}
            exp_annotations:
              summary: "/l on b1 has less than 10% of its inodes free"
              description: "Remove files that are not the bookie's, or delete data."

  - interval: 1m
    input_series:
      - series: tls_certificate_expiry_timestamp_seconds{job="bookkeeper",instance="b1",file="/c.pem"}
        values: 1210470+0x26
    alert_rule_test:
      - {alertname: BookKeeperCertificateExpiring, eval_time: 24m, exp_alerts: []}
      - alertname: BookKeeperCertificateExpiring
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, instance: b1, file: /c.pem}
            exp_annotations:
              summary: "The certificate in /c.pem on b1 expires within two weeks"
              description: "Renew it. Peers reject an expired certificate."

  - interval: 1m
    input_series:
      - series: bookie_unrestored_ledgers{job="bookkeeper",instance="b1"}
        values: 0+0x14 2+0x6
    alert_rule_test:
      - {alertname: BookKeeperEntriesNotRestored, eval_time: 19m, exp_alerts: []}
      - alertname: BookKeeperEntriesNotRestored
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper, instance: b1}
            exp_annotations:
              summary: "b1 finds no copy of entries that it has lost"
              description: "`bookkeeper doctor` names the ledgers. Start their other bookies."

  - interval: 1m
    input_series:
      - series: auditor_NUM_LEDGERS_NOT_ADHERING_TO_PLACEMENT_POLICY{job="bookkeeper",instance="b1"}
        values: 0+0x14 2+0x61
    alert_rule_test:
      - {alertname: BookKeeperMisplacedLedgers, eval_time: 74m, exp_alerts: []}
      - alertname: BookKeeperMisplacedLedgers
        eval_time: 75m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper}
            exp_annotations:
              summary: "Ledgers that do not satisfy the placement policy: 2"
              description: "Losing one rack can make them unreadable. Run `bookkeeper doctor`."

  - interval: 1m
    input_series:
      - series: broker_registered{job="bookkeeper",instance="k1"}
        values: 1+0x4 0+0x9
    alert_rule_test:
      - {alertname: BookKeeperBrokerNotRegistered, eval_time: 6m, exp_alerts: []}
      - alertname: BookKeeperBrokerNotRegistered
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, instance: k1}
            exp_annotations:
              summary: "The broker k1 is running but not registered"
              description: "It serves nothing until it reaches the metadata store and the bookies, and its machine is not demoted. See its log."

  - interval: 1m
    input_series:
      - series: broker_cluster_offline_partitions{job="bookkeeper",instance="k1"}
        values: 0+0x4 2+0x9
    alert_rule_test:
      - {alertname: BookKeeperPartitionsOffline, eval_time: 6m, exp_alerts: []}
      - alertname: BookKeeperPartitionsOffline
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper}
            exp_annotations:
              summary: "Partitions without a leader: 2"
              description: "`bookkeeper doctor` names them. See the log of the oldest broker."

  - interval: 1m
    input_series:
      - series: broker_recovering_partitions{job="bookkeeper",instance="k1"}
        values: 0+0x4 2+0x9
      - series: broker_loading_coordinators{job="bookkeeper",instance="k1"}
        values: 0+0x14
    alert_rule_test:
      - {alertname: BookKeeperPartitionsRecovering, eval_time: 9m, exp_alerts: []}
      - alertname: BookKeeperPartitionsRecovering
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper, instance: k1}
            exp_annotations:
              summary: "The broker k1 cannot take over partitions or groups"
              description: "Recovery needs enough running bookies. Run `bookkeeper doctor`."

  - interval: 1m
    input_series:
      - series: broker_partition_errors_total{job="bookkeeper",instance="k1",api="Produce",error="KAFKA_STORAGE_ERROR"}
        values: 0+0x4 5+5x9
      - series: broker_partition_errors_total{job="bookkeeper",instance="k1",api="Fetch",error="NOT_LEADER_OR_FOLLOWER"}
        values: 0+5x14
    alert_rule_test:
      - {alertname: BookKeeperBrokerStorageErrors, eval_time: 9m, exp_alerts: []}
      - alertname: BookKeeperBrokerStorageErrors
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper, instance: k1, api: Produce}
            exp_annotations:
              summary: "Produce requests keep failing on k1"
              description: "Bookies are unavailable, or another writer holds a partition. See the broker's log."

  - interval: 1m
    input_series:
      - series: broker_uncleanable_partitions{job="bookkeeper",instance="k1"}
        values: 0+0x4 1+0x19
    alert_rule_test:
      - {alertname: BookKeeperTopicCompactionFails, eval_time: 19m, exp_alerts: []}
      - alertname: BookKeeperTopicCompactionFails
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, instance: k1}
            exp_annotations:
              summary: "The broker k1 cannot compact some partitions"
              description: "They keep growing. The broker's log names them and gives the reason."

  - interval: 1m
    input_series:
      - series: broker_log_end_offset{job="bookkeeper",instance="k1",topic="t",partition="0"}
        values: 10+10x20
      - series: broker_group_committed_offset{job="bookkeeper",instance="k2",group="g",topic="t",partition="0"}
        values: 5+0x17 stale
      - series: broker_group_committed_offset{job="bookkeeper",instance="k2",group="busy",topic="t",partition="0"}
        values: 0+10x20
    alert_rule_test:
      - {alertname: BookKeeperConsumerGroupStalled, eval_time: 14m, exp_alerts: []}
      - alertname: BookKeeperConsumerGroupStalled
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, group: g, topic: t}
            exp_annotations:
              summary: "The group g has stopped consuming t"
              description: "`bookkeeper group info` shows its members. Restart them, or delete an unused group. By default, this alert ends after a day without members and commits."
      - {alertname: BookKeeperConsumerGroupStalled, eval_time: 20m, exp_alerts: []}

  - interval: 1m
    input_series:
      - series: broker_log_end_offset{job="bookkeeper",instance="k1",topic="t",partition="0"}
        values: 200000+10x20
      - series: broker_group_committed_offset{job="bookkeeper",instance="k2",group="g",topic="t",partition="0"}
        values: 0+10x20
      - series: broker_group_committed_offset{job="bookkeeper",instance="k2",group="near",topic="t",partition="0"}
        values: 199000+10x20
    alert_rule_test:
      - {alertname: BookKeeperConsumerGroupLagging, eval_time: 14m, exp_alerts: []}
      - alertname: BookKeeperConsumerGroupLagging
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, group: g, topic: t}
            exp_annotations:
              summary: "The group g is far behind in t"
              description: "Add consumers before retention deletes unread records. See `bookkeeper group info`."

  - interval: 1m
    input_series:
      - series: broker_partition_errors_total{job="bookkeeper",instance="k1",api="Fetch",error="OFFSET_OUT_OF_RANGE"}
        values: 0+0x4 1+0x9
    alert_rule_test:
      - {alertname: BookKeeperConsumerOutOfRange, eval_time: 4m, exp_alerts: []}
      - alertname: BookKeeperConsumerOutOfRange
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, instance: k1}
            exp_annotations:
              summary: "A consumer has fetched an offset outside the log on k1"
              description: "It may have missed deleted records. The broker's log names them."

  - interval: 1m
    input_series:
      - series: cluster_metadata_bytes{job="bookkeeper",instance="b1",member="http://e1:2379"}
        values: 69+0x4 70+0x9
      - series: cluster_metadata_quota_bytes{job="bookkeeper",instance="b1",member="http://e1:2379"}
        values: 100+0x14
      - series: cluster_metadata_alarm{job="bookkeeper",instance="b1",alarm="NOSPACE"}
        values: 0+0x9 1+0x4
    alert_rule_test:
      - {alertname: BookKeeperMetadataStoreFilling, eval_time: 5m, exp_alerts: []}
      - alertname: BookKeeperMetadataStoreFilling
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, member: "http://e1:2379"}
            exp_annotations:
              summary: "etcd at http://e1:2379 uses 70% of its quota"
              description: "At the quota it refuses all changes. `bookkeeper doctor` names the largest users and prints the remedy."
      - {alertname: BookKeeperMetadataStoreAlarm, eval_time: 9m, exp_alerts: []}
      - alertname: BookKeeperMetadataStoreAlarm
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper, alarm: NOSPACE}
            exp_annotations:
              summary: "etcd has the alarm NOSPACE"
              description: "No ledger, segment or topic can be created. `bookkeeper doctor` prints the remedy."

  - interval: 1m
    input_series:
      - series: cluster_bookie_lagging{job="bookkeeper",instance="b1",slow_bookie="b2:3181"}
        values: 0+0x14 1+0x5
    alert_rule_test:
      - {alertname: BookKeeperBookieLagging, eval_time: 17m, exp_alerts: []}
      - alertname: BookKeeperBookieLagging
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, slow_bookie: "b2:3181"}
            exp_annotations:
              summary: "Bookie b2:3181 is too slow for its writers, so copies are missing"
              description: "Check its network link and journal disk, and stop no other bookie. Run `bookkeeper doctor`."

  - interval: 1m
    input_series:
      - series: cluster_machine_demoted{job="bookkeeper",instance="b1",slow_machine="m2"}
        values: _x15 1+0x5
    alert_rule_test:
      - {alertname: BookKeeperMachineDemoted, eval_time: 16m, exp_alerts: []}
      - alertname: BookKeeperMachineDemoted
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, slow_machine: m2}
            exp_annotations:
              summary: "Machine m2 is slow, so it leads no partition and repairs nothing"
              description: "Check its network link and journal disk, and stop no other machine. Run `bookkeeper doctor`."

  - interval: 1m
    input_series:
      - series: gateway_up{job="bookkeeper",instance="b1",process="node"}
        values: 1+0x4 0+0x5
    alert_rule_test:
      - {alertname: BookKeeperGatewayDown, eval_time: 6m, exp_alerts: []}
      - alertname: BookKeeperGatewayDown
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper, instance: b1, process: node}
            exp_annotations:
              summary: "Native profiles cannot use the gateway of b1"
              description: "Another program has its port, by default 2381. Stop that program, and the node takes the port."

  - interval: 1m
    input_series:
      - series: etcd_serving_voters{job="bookkeeper",instance="b1",process="node"}
        values: 3+0x14 2+0x6
    alert_rule_test:
      - {alertname: BookKeeperEtcdVoterMissing, eval_time: 19m, exp_alerts: []}
      - alertname: BookKeeperEtcdVoterMissing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper}
            exp_annotations:
              summary: "Serving voters of etcd: 2 of 3"
              description: "Stop no other machine. `bookkeeper cluster status` shows which voter is missing, and why."

  - interval: 1m
    input_series:
      - series: cluster_bucket_contested{job="bookkeeper",instance="b1"}
        values: 0+0x4 1+0x1
    alert_rule_test:
      - {alertname: BookKeeperBucketContested, eval_time: 4m, exp_alerts: []}
      - alertname: BookKeeperBucketContested
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper}
            exp_annotations:
              summary: "Two copies of the cluster have written to its bucket"
              description: "Nothing is deleted from it. Stop the copy, and run `bookkeeper tier claim` on the cluster that is to own it."

  - interval: 1m
    input_series:
      - series: cluster_bucket_owned{job="bookkeeper",instance="b1"}
        values: 1+0x4 0+0x1
    alert_rule_test:
      - {alertname: BookKeeperBucketNotOwned, eval_time: 4m, exp_alerts: []}
      - alertname: BookKeeperBucketNotOwned
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper}
            exp_annotations:
              summary: "The cluster does not own its bucket"
              description: "Nothing is uploaded or evicted. `bookkeeper tier status` gives the cause and the remedy."

  - interval: 1m
    input_series:
      - series: cluster_bucket_damaged_ledgers{job="bookkeeper",instance="b1"}
        values: 0+0x4 2+0x2
    alert_rule_test:
      - {alertname: BookKeeperBucketDamaged, eval_time: 5m, exp_alerts: []}
      - alertname: BookKeeperBucketDamaged
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper}
            exp_annotations:
              summary: "Ledgers with missing or corrupt objects in the bucket: 2"
              description: "Autorecovery uploads them again if copies are left. Run `bookkeeper doctor`."

  - interval: 1m
    input_series:
      - series: cluster_bucket_failing_servers{job="bookkeeper",instance="b1"}
        values: 0+0x4 3+0x6
    alert_rule_test:
      - {alertname: BookKeeperBucketFailing, eval_time: 9m, exp_alerts: []}
      - alertname: BookKeeperBucketFailing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper}
            exp_annotations:
              summary: "Servers whose work on the bucket fails: 3"
              description: "Reads of evicted entries may fail, and the disks may fill. `bookkeeper tier status` gives the cause."

  - interval: 1m
    input_series:
      - series: cluster_bucket_workers{job="bookkeeper",instance="b1"}
        values: 3+0x4 0+0x6
    alert_rule_test:
      - {alertname: BookKeeperBucketWithoutWorker, eval_time: 9m, exp_alerts: []}
      - alertname: BookKeeperBucketWithoutWorker
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper}
            exp_annotations:
              summary: "No process uploads ledgers to the bucket"
              description: "See the log of autorecovery, which does the uploads."

  - interval: 1m
    input_series:
      - series: cluster_bucket_waiting_oldest_seconds{job="bookkeeper",instance="b1"}
        values: 10+0x4 4000+0x6
    alert_rule_test:
      - {alertname: BookKeeperBucketUploadsOverdue, eval_time: 9m, exp_alerts: []}
      - alertname: BookKeeperBucketUploadsOverdue
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper}
            exp_annotations:
              summary: "A closed ledger has waited for its upload for over an hour"
              description: "Bookies cannot evict it, so their disks fill. Run `bookkeeper doctor`."

  - interval: 1m
    input_series:
      - series: cluster_bucket_recovery_point_age_seconds{job="bookkeeper",instance="b1"}
        values: 60+0x4 120+60x8
      - series: cluster_bucket_incomplete_ledgers{job="bookkeeper",instance="b1"}
        values: 0+0x4 2+0x6
    alert_rule_test:
      - {alertname: BookKeeperRecoveryPointStale, eval_time: 9m, exp_alerts: []}
      - alertname: BookKeeperRecoveryPointStale
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper}
            exp_annotations:
              summary: "The bucket has no recovery point from the last five minutes"
              description: "The loss of this site would lose all that is newer. `bookkeeper tier status` gives the cause."
      - {alertname: BookKeeperRecoveryPointIncomplete, eval_time: 4m, exp_alerts: []}
      - alertname: BookKeeperRecoveryPointIncomplete
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: bookkeeper}
            exp_annotations:
              summary: "Ledgers that may lack acknowledged entries in the recovery point: 2"
              description: "A new site could have torn transactions. Start the bookies that `bookkeeper tier status` names."

  - interval: 1m
    input_series:
      - series: cluster_bucket_deletions_stalled{job="bookkeeper",instance="b1"}
        values: 0+0x4 1+0x11
    alert_rule_test:
      - {alertname: BookKeeperBucketDeletionsStalled, eval_time: 14m, exp_alerts: []}
      - alertname: BookKeeperBucketDeletionsStalled
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: bookkeeper}
            exp_annotations:
              summary: "Deleted ledgers are not being removed from the bucket"
              description: "Their records stay stored. Run `bookkeeper doctor`."
