# Run with: promtool test rules rules_test.yml
# In each test, the alert must fire for the job holdfast, but not a minute earlier, and not for holdfast-ok.
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
- interval: 1m
  input_series:
  - {series: 'holdfast_shard_leader{job="holdfast",instance="a",shard="1"}', values: '1 0x9'}
  - {series: 'holdfast_shard_leader{job="holdfast",instance="b",shard="1"}', values: '0x10'}
  - {series: 'holdfast_shard_leader{job="holdfast-ok",instance="a",shard="1"}', values: '1 0x9'}
  - {series: 'holdfast_shard_leader{job="holdfast-ok",instance="b",shard="1"}', values: '0 1x9'}
  alert_rule_test:
  - {alertname: HoldfastShardWithoutLeader, eval_time: 1m}
  - alertname: HoldfastShardWithoutLeader
    eval_time: 2m
    exp_alerts:
    - exp_labels: {severity: critical, job: holdfast, shard: 1}
      exp_annotations:
        summary: Shard 1 has no leader, or more than one.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastshardwithoutleader

- interval: 1m
  input_series:
  - {series: 'holdfast_shard_missing_voters{job="holdfast",instance="a",shard="1"}', values: '1x5 stale'}
  - {series: 'holdfast_shard_missing_voters{job="holdfast",instance="b",shard="1"}', values: '_x6 1x5'}
  - {series: 'holdfast_shard_missing_voters{job="holdfast-ok",instance="a",shard="1"}', values: '1x5 0x5'}
  alert_rule_test:
  - {alertname: HoldfastVotersMissing, eval_time: 9m}
  - alertname: HoldfastVotersMissing
    eval_time: 10m
    exp_alerts:
    - exp_labels: {severity: critical, job: holdfast, shard: 1}
      exp_annotations:
        summary: Shard 1 lacks voters.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastvotersmissing

- interval: 1m
  input_series:
  - {series: 'holdfast_shard_diverged_total{job="holdfast",instance="a",shard="1"}', values: '0 0 1'}
  - {series: 'holdfast_shard_diverged_total{job="holdfast-ok",instance="a",shard="1"}', values: '1 1 1'}
  alert_rule_test:
  - {alertname: HoldfastReplicasDiffer, eval_time: 1m}
  - alertname: HoldfastReplicasDiffer
    eval_time: 2m
    exp_alerts:
    - exp_labels: {severity: critical, job: holdfast, shard: 1}
      exp_annotations:
        summary: A replica of shard 1 differs from the others.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastreplicasdiffer

- interval: 1m
  input_series:
  - {series: 'holdfast_disk_free_bytes{job="holdfast",instance="a"}', values: '4000000000x5'}
  - {series: 'holdfast_disk_free_bytes{job="holdfast-ok",instance="a"}', values: '6000000000x5'}
  alert_rule_test:
  - {alertname: HoldfastDiskNearlyFull, eval_time: 4m}
  - alertname: HoldfastDiskNearlyFull
    eval_time: 5m
    exp_alerts:
    - exp_labels: {severity: critical, job: holdfast, instance: a}
      exp_annotations:
        summary: a has less than 5 GB of free disk space.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastdisknearlyfull

- interval: 1m
  input_series:
  - {series: 'up{job="holdfast",instance="a"}', values: '0x2'}
  - {series: 'up{job="holdfast",instance="b"}', values: '0x2'}
  - {series: 'up{job="holdfast-ok",instance="a"}', values: '0x2'}
  - {series: 'up{job="holdfast-ok",instance="b"}', values: '1x2'}
  alert_rule_test:
  - {alertname: HoldfastClusterUnreachable, eval_time: 0m}
  - alertname: HoldfastClusterUnreachable
    eval_time: 1m
    exp_alerts:
    - exp_labels: {severity: critical, job: holdfast}
      exp_annotations:
        summary: Prometheus reaches no node of holdfast.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastclusterunreachable

- interval: 1m
  input_series:
  - {series: 'up{job="holdfast",instance="a"}', values: '0x2'}
  - {series: 'up{job="holdfast-ok",instance="a"}', values: '0 1 0'}
  alert_rule_test:
  - {alertname: HoldfastScrapeFails, eval_time: 1m}
  - alertname: HoldfastScrapeFails
    eval_time: 2m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, instance: a}
      exp_annotations:
        summary: Prometheus cannot scrape a.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastscrapefails

- interval: 1m
  input_series:
  - {series: 'holdfast_cluster_members{job="holdfast",instance="a"}', values: '3x2'}
  - {series: 'holdfast_cluster_members_alive{job="holdfast",instance="a"}', values: '2x2'}
  - {series: 'holdfast_cluster_members{job="holdfast-ok",instance="a"}', values: '3x2'}
  - {series: 'holdfast_cluster_members_alive{job="holdfast-ok",instance="a"}', values: '3x2'}
  alert_rule_test:
  - {alertname: HoldfastNodeDown, eval_time: 1m}
  - alertname: HoldfastNodeDown
    eval_time: 2m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast}
      exp_annotations:
        summary: A node of holdfast is down.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastnodedown

- interval: 1m
  input_series:
  - {series: 'holdfast_shard_term{job="holdfast",instance="a",shard="1"}', values: '1+1x4'}
  - {series: 'holdfast_shard_term{job="holdfast-ok",instance="a",shard="1"}', values: '1 9 9 9 9'}
  alert_rule_test:
  - {alertname: HoldfastFrequentElections, eval_time: 3m}
  - alertname: HoldfastFrequentElections
    eval_time: 4m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, shard: 1}
      exp_annotations:
        summary: Shard 1 had more than three elections in 10 minutes.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastfrequentelections

- interval: 1m
  input_series:
  - {series: 'holdfast_shard_commit_index{job="holdfast",instance="b",shard="1"}', values: '20000x5'}
  - {series: 'holdfast_shard_applied_index{job="holdfast",instance="b",shard="1"}', values: '20000x5'}
  - {series: 'holdfast_shard_applied_index{job="holdfast",instance="a",shard="1"}', values: '5000x5'}
  - {series: 'holdfast_shard_commit_index{job="holdfast-ok",instance="b",shard="1"}', values: '20000x5'}
  - {series: 'holdfast_shard_applied_index{job="holdfast-ok",instance="a",shard="1"}', values: '19000x5'}
  alert_rule_test:
  - {alertname: HoldfastReplicaBehind, eval_time: 4m}
  - alertname: HoldfastReplicaBehind
    eval_time: 5m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, instance: a, shard: 1}
      exp_annotations:
        summary: a is more than 10,000 entries behind in shard 1.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastreplicabehind

- interval: 1m
  input_series:
  - {series: 'holdfast_raft_log_sync_seconds_bucket{job="holdfast",instance="a",le="0.0512"}', values: '0+900x6'}
  - {series: 'holdfast_raft_log_sync_seconds_bucket{job="holdfast",instance="a",le="0.4096"}', values: '0+1000x6'}
  - {series: 'holdfast_raft_log_sync_seconds_bucket{job="holdfast",instance="a",le="+Inf"}', values: '0+1000x6'}
  - {series: 'holdfast_raft_log_sync_seconds_bucket{job="holdfast-ok",instance="a",le="0.0512"}', values: '0+999x6'}
  - {series: 'holdfast_raft_log_sync_seconds_bucket{job="holdfast-ok",instance="a",le="0.4096"}', values: '0+1000x6'}
  - {series: 'holdfast_raft_log_sync_seconds_bucket{job="holdfast-ok",instance="a",le="+Inf"}', values: '0+1000x6'}
  alert_rule_test:
  - {alertname: HoldfastSlowDisk, eval_time: 5m}
  - alertname: HoldfastSlowDisk
    eval_time: 6m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, instance: a}
      exp_annotations:
        summary: More than 1% of the log syncs on a take over 100 ms.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastslowdisk

- interval: 1m
  input_series:
  - {series: 'holdfast_frames_refused_total{job="holdfast",instance="a",reason="REASON_OVERLOADED"}', values: '0+5x2'}
  - {series: 'holdfast_frames_refused_total{job="holdfast-ok",instance="a",reason="REASON_OVERLOADED"}', values: '0x2'}
  - {series: 'holdfast_frames_refused_total{job="holdfast-ok",instance="a",reason="REASON_NOT_LEADER"}', values: '0+5x2'}
  alert_rule_test:
  - {alertname: HoldfastOverloaded, eval_time: 1m}
  - alertname: HoldfastOverloaded
    eval_time: 2m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, instance: a}
      exp_annotations:
        summary: a rejects requests of SDKs because it is overloaded.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastoverloaded

- interval: 1m
  input_series:
  - {series: 'holdfast_request_memory_refused_total{job="holdfast",instance="a"}', values: '0+5x2'}
  - {series: 'holdfast_request_memory_refused_total{job="holdfast-ok",instance="a"}', values: '7x2'}
  alert_rule_test:
  - {alertname: HoldfastRequestMemoryFull, eval_time: 1m}
  - alertname: HoldfastRequestMemoryFull
    eval_time: 2m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, instance: a}
      exp_annotations:
        summary: a rejects requests because their client has used its share of memory.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastrequestmemoryfull

- interval: 1m
  input_series:
  - {series: 'holdfast_clock_offset_seconds{job="holdfast",instance="a"}', values: '-0.3 -0.3'}
  - {series: 'holdfast_clock_offset_seconds{job="holdfast-ok",instance="a"}', values: '0.2 0.2'}
  alert_rule_test:
  - {alertname: HoldfastClockOff, eval_time: 0m}
  - alertname: HoldfastClockOff
    eval_time: 1m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, instance: a}
      exp_annotations:
        summary: The clock of a is more than 250 ms off.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastclockoff

- interval: 1m
  input_series:
  - {series: 'holdfast_build_info{job="holdfast",instance="a",version="1"}', values: '1x60'}
  - {series: 'holdfast_build_info{job="holdfast",instance="b",version="2"}', values: '1x60'}
  - {series: 'holdfast_build_info{job="holdfast-ok",instance="a",version="1"}', values: '1x60'}
  - {series: 'holdfast_build_info{job="holdfast-ok",instance="b",version="1"}', values: '1x60'}
  alert_rule_test:
  - {alertname: HoldfastMixedVersions, eval_time: 59m}
  - alertname: HoldfastMixedVersions
    eval_time: 60m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast}
      exp_annotations:
        summary: The nodes of holdfast run different versions.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastmixedversions

- interval: 1m
  input_series:
  - {series: 'holdfast_certificate_expiry_timestamp_seconds{job="holdfast",instance="a",file="node.crt"}', values: '2592090x2'}
  - {series: 'holdfast_certificate_expiry_timestamp_seconds{job="holdfast-ok",instance="a",file="node.crt"}', values: '9000000x2'}
  alert_rule_test:
  - {alertname: HoldfastCertificateExpires, eval_time: 1m}
  - alertname: HoldfastCertificateExpires
    eval_time: 2m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, instance: a, file: node.crt}
      exp_annotations:
        summary: The certificate node.crt of a expires within 30 days.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastcertificateexpires

- interval: 1m
  input_series:
  - {series: 'holdfast_certificate_reload_failing{job="holdfast",instance="a",file="node.crt"}', values: '1x5'}
  - {series: 'holdfast_certificate_reload_failing{job="holdfast-ok",instance="a",file="node.crt"}', values: '1 0x4'}
  alert_rule_test:
  - {alertname: HoldfastCertificateReloadFails, eval_time: 4m}
  - alertname: HoldfastCertificateReloadFails
    eval_time: 5m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, instance: a, file: node.crt}
      exp_annotations:
        summary: a cannot reload node.crt.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastcertificatereloadfails

- interval: 1m
  input_series:
  - {series: 'holdfast_encryption_reload_failed{job="holdfast",instance="a"}', values: '1x5'}
  - {series: 'holdfast_encryption_reload_failed{job="holdfast-ok",instance="a"}', values: '1 0x4'}
  alert_rule_test:
  - {alertname: HoldfastKeyRingReloadFails, eval_time: 4m}
  - alertname: HoldfastKeyRingReloadFails
    eval_time: 5m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, instance: a}
      exp_annotations:
        summary: a cannot reload its key ring.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastkeyringreloadfails

- interval: 1m
  input_series:
  - {series: 'holdfast_backup_last_success_timestamp_seconds{job="holdfast",instance="a"}', values: '0x200'}
  - {series: 'holdfast_backup_last_success_timestamp_seconds{job="holdfast",instance="b"}', values: '0x200'}
  - {series: 'holdfast_backup_last_success_timestamp_seconds{job="holdfast-ok",instance="a"}', values: '0x200'}
  - {series: 'holdfast_backup_last_success_timestamp_seconds{job="holdfast-ok",instance="b"}', values: '0+60x200'}
  alert_rule_test:
  - {alertname: HoldfastBackupTooOld, eval_time: 195m}
  - alertname: HoldfastBackupTooOld
    eval_time: 196m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast}
      exp_annotations:
        summary: holdfast has no backup from the last three hours.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastbackuptooold

- interval: 1m
  input_series:
  - {series: 'holdfast_backup_last_failure_timestamp_seconds{job="holdfast",instance="a"}', values: '20x15'}
  - {series: 'holdfast_backup_last_success_timestamp_seconds{job="holdfast",instance="a"}', values: '10x15'}
  - {series: 'holdfast_backup_last_failure_timestamp_seconds{job="holdfast-ok",instance="a"}', values: '20x15'}
  - {series: 'holdfast_backup_last_success_timestamp_seconds{job="holdfast-ok",instance="a"}', values: '10 30x14'}
  alert_rule_test:
  - {alertname: HoldfastBackupFails, eval_time: 14m}
  - alertname: HoldfastBackupFails
    eval_time: 15m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, instance: a}
      exp_annotations:
        summary: a fails to make or prune backups.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastbackupfails

- interval: 1m
  input_series:
  - {series: 'holdfast_logout_notices_backlog{job="holdfast",instance="a",shard="1",receiver="chat"}', values: '60x15'}
  - {series: 'holdfast_logout_notices_backlog{job="holdfast",instance="b",shard="2",receiver="chat"}', values: '60x15'}
  - {series: 'holdfast_logout_notices_backlog{job="holdfast-ok",instance="a",shard="1",receiver="chat"}', values: '500 3x14'}
  alert_rule_test:
  - {alertname: HoldfastLogoutNoticesWait, eval_time: 14m}
  - alertname: HoldfastLogoutNoticesWait
    eval_time: 15m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, receiver: chat}
      exp_annotations:
        summary: More than 100 back-channel logouts wait for chat.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastlogoutnoticeswait

- interval: 1m
  input_series:
  - {series: 'holdfast_logout_notices_total{job="holdfast",instance="a",shard="1",receiver="chat",outcome="dropped"}', values: '0 0 1'}
  - {series: 'holdfast_logout_notices_total{job="holdfast-ok",instance="a",shard="1",receiver="chat",outcome="dropped"}', values: '_ 7 7'}
  alert_rule_test:
  - {alertname: HoldfastLogoutNoticesDropped, eval_time: 1m}
  - alertname: HoldfastLogoutNoticesDropped
    eval_time: 2m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, receiver: chat}
      exp_annotations:
        summary: Back-channel logouts for chat were dropped.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastlogoutnoticesdropped

- interval: 1m
  input_series:
  - {series: 'holdfast_link_clicks_dropped_total{job="holdfast",instance="a",reason="full"}', values: '0+9x11'}
  - {series: 'holdfast_link_clicks_dropped_total{job="holdfast-ok",instance="a",reason="full"}', values: '0 9x10'}
  alert_rule_test:
  - {alertname: HoldfastClicksDropped, eval_time: 10m}
  - alertname: HoldfastClicksDropped
    eval_time: 11m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, reason: full}
      exp_annotations:
        summary: Clicks on short links are missing in the statistics (full).
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastclicksdropped

- interval: 1m
  input_series:
  - {series: 'holdfast_link_block_list_failed{job="holdfast",instance="a"}', values: '1x5'}
  - {series: 'holdfast_link_block_list_failed{job="holdfast-ok",instance="a"}', values: '1 0x4'}
  alert_rule_test:
  - {alertname: HoldfastBlockListReloadFails, eval_time: 4m}
  - alertname: HoldfastBlockListReloadFails
    eval_time: 5m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, instance: a}
      exp_annotations:
        summary: a cannot reload the block list of short links.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastblocklistreloadfails

- interval: 1m
  input_series:
  - {series: 'holdfast_flag_sets{job="holdfast",instance="a"}', values: '8001x3 0x12'}
  - {series: 'holdfast_flag_items{job="holdfast",instance="a"}', values: '0x3 200001x3 0x8'}
  - {series: 'holdfast_flag_definition_bytes{job="holdfast",instance="a"}', values: '0x7 108000000x3 0x4'}
  - {series: 'holdfast_flag_history_bytes{job="holdfast",instance="a"}', values: '0x11 1720000000x3'}
  - {series: 'holdfast_flag_sets{job="holdfast-ok",instance="a"}', values: '8000x15'}
  - {series: 'holdfast_flag_items{job="holdfast-ok",instance="a"}', values: '200000x15'}
  - {series: 'holdfast_flag_definition_bytes{job="holdfast-ok",instance="a"}', values: '107000000x15'}
  - {series: 'holdfast_flag_history_bytes{job="holdfast-ok",instance="a"}', values: '1710000000x15'}
  alert_rule_test:
  - {alertname: HoldfastFlagsNearlyFull, eval_time: 14m}
  - alertname: HoldfastFlagsNearlyFull
    eval_time: 15m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast}
      exp_annotations:
        summary: Feature flags use more than 80% of a limit in holdfast.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastflagsnearlyfull

- interval: 1m
  input_series:
  - {series: 'holdfast_queue_oldest_seconds{job="holdfast",instance="a",queue="mail"}', values: '901+60x5'}
  - {series: 'holdfast_queue_paused{job="holdfast",instance="a",queue="mail"}', values: '0x5'}
  - {series: 'holdfast_queue_oldest_seconds{job="holdfast-ok",instance="a",queue="mail"}', values: '901+60x5'}
  - {series: 'holdfast_queue_paused{job="holdfast-ok",instance="a",queue="mail"}', values: '1x5'}
  alert_rule_test:
  - {alertname: HoldfastQueueBehind, eval_time: 4m}
  - alertname: HoldfastQueueBehind
    eval_time: 5m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, queue: mail}
      exp_annotations:
        summary: A ready task in the queue mail has waited for more than 15 minutes.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastqueuebehind

- interval: 1m
  input_series:
  - {series: 'holdfast_queue_events_total{job="holdfast",instance="a",queue="mail",event="dead"}', values: '0 0 1'}
  - {series: 'holdfast_queue_events_total{job="holdfast-ok",instance="a",queue="mail",event="dead"}', values: '7 stale'}
  - {series: 'holdfast_queue_events_total{job="holdfast-ok",instance="b",queue="mail",event="dead"}', values: '_ 7 7'}
  alert_rule_test:
  - {alertname: HoldfastTasksDie, eval_time: 1m}
  - alertname: HoldfastTasksDie
    eval_time: 2m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, queue: mail}
      exp_annotations:
        summary: Tasks in the queue mail have failed for good.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfasttasksdie

- interval: 1m
  input_series:
  - {series: 'holdfast_shard_halted{job="holdfast",instance="a",shard="1"}', values: '0 1 1'}
  - {series: 'holdfast_shard_halted{job="holdfast-ok",instance="a",shard="1"}', values: '0 1 0'}
  alert_rule_test:
  - {alertname: HoldfastShardHalted, eval_time: 1m}
  - alertname: HoldfastShardHalted
    eval_time: 2m
    exp_alerts:
    - exp_labels: {severity: critical, job: holdfast, shard: 1}
      exp_annotations:
        summary: A replica of shard 1 cannot apply a log entry.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastshardhalted

- interval: 1m
  input_series:
  - {series: 'holdfast_cap_used{job="holdfast",instance="a",cap="keys"}', values: '41x5'}
  - {series: 'holdfast_cap_max{job="holdfast",instance="a",cap="keys"}', values: '100x5'}
  - {series: 'holdfast_cap_used{job="holdfast-ok",instance="a",cap="keys"}', values: '39x5'}
  - {series: 'holdfast_cap_max{job="holdfast-ok",instance="a",cap="keys"}', values: '100x5'}
  alert_rule_test:
  - {alertname: HoldfastCapFilling, eval_time: 4m}
  - alertname: HoldfastCapFilling
    eval_time: 5m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, cap: keys}
      exp_annotations:
        summary: The cap keys is more than 40 % full.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastcapfilling

- interval: 1m
  input_series:
  - {series: 'holdfast_queue_outbox_stalled_seconds{job="holdfast",instance="a"}', values: '30 90 150'}
  - {series: 'holdfast_queue_outbox_stalled_seconds{job="holdfast-ok",instance="a"}', values: '30 90 0'}
  alert_rule_test:
  - {alertname: HoldfastOutboxStalled, eval_time: 1m}
  - alertname: HoldfastOutboxStalled
    eval_time: 2m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast}
      exp_annotations:
        summary: Follow-ups and dependency updates of tasks are not being delivered.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastoutboxstalled

- interval: 1m
  input_series:
  - {series: 'holdfast_cluster_findings{job="holdfast",instance="a",kind="disk_full",level="error"}', values: '1x5'}
  - {series: 'holdfast_cluster_findings{job="holdfast",instance="a",kind="disk_slow",level="warning"}', values: '1x5'}
  alert_rule_test:
  - {alertname: HoldfastUnhealthy, eval_time: 4m}
  - alertname: HoldfastUnhealthy
    eval_time: 5m
    exp_alerts:
    - exp_labels: {severity: critical, job: holdfast, kind: disk_full}
      exp_annotations:
        summary: "The cluster is not healthy: disk_full."
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastunhealthy

- interval: 1m
  input_series:
  - {series: 'holdfast_cluster_findings{job="holdfast",instance="a",kind="work_paused",level="warning"}', values: '1x30'}
  - {series: 'holdfast_cluster_findings{job="holdfast",instance="a",kind="disk_full",level="error"}', values: '1x30'}
  alert_rule_test:
  - {alertname: HoldfastHealthWarning, eval_time: 29m}
  - alertname: HoldfastHealthWarning
    eval_time: 30m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, kind: work_paused}
      exp_annotations:
        summary: "The health of the cluster has a warning: work_paused."
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfasthealthwarning

- interval: 1m
  input_series:
  - {series: 'holdfast_shard_time_offset_seconds{job="holdfast",instance="a",shard="1"}', values: '86400x2'}
  - {series: 'holdfast_shard_time_offset_seconds{job="holdfast",instance="a",shard="2"}', values: '0.4x2'}
  alert_rule_test:
  - {alertname: HoldfastShardTimeOff, eval_time: 1m}
  - alertname: HoldfastShardTimeOff
    eval_time: 2m
    exp_alerts:
    - exp_labels: {severity: critical, job: holdfast, shard: 1}
      exp_annotations:
        summary: "The time of shard 1 differs from its leader's clock."
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastshardtimeoff

- interval: 1m
  input_series:
  - {series: 'holdfast_notifications_provider_paused{job="holdfast",instance="a",provider="mail"}', values: '1 0 0 0 1 0 0 0 1 0 0'}
  - {series: 'holdfast_notifications_provider_paused{job="holdfast-ok",instance="a",provider="mail"}', values: '1 1 0x8'}
  alert_rule_test:
  - {alertname: HoldfastProviderDown, eval_time: 9m}
  - alertname: HoldfastProviderDown
    eval_time: 10m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, provider: mail}
      exp_annotations:
        summary: The provider of notifications mail keeps failing.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastproviderdown

- interval: 1m
  input_series:
  - {series: 'holdfast_notifications_unsent_total{job="holdfast",instance="a",channel="sms",reason="expired"}', values: '0 0 1'}
  - {series: 'holdfast_notifications_unsent_total{job="holdfast",instance="a",channel="sms",reason="capped"}', values: '0 5 9'}
  alert_rule_test:
  - {alertname: HoldfastNotificationsLost, eval_time: 1m}
  - alertname: HoldfastNotificationsLost
    eval_time: 2m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, channel: sms, reason: expired}
      exp_annotations:
        summary: "Notifications on the channel sms were not sent: expired."
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastnotificationslost

- interval: 1m
  input_series:
  - {series: 'holdfast_files_blob_failures_total{job="holdfast",instance="a",cause="put"}', values: '0+1x12'}
  - {series: 'holdfast_files_blob_failures_total{job="holdfast",instance="a",cause="get"}', values: '0 1x11'}
  - {series: 'holdfast_files_blob_failures_total{job="holdfast",instance="a",cause="damaged"}', values: '0x11 1'}
  alert_rule_test:
  - {alertname: HoldfastBucketFailing, eval_time: 10m}
  - {alertname: HoldfastFileDamaged, eval_time: 11m}
  - alertname: HoldfastBucketFailing
    eval_time: 12m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, cause: put}
      exp_annotations:
        summary: "Calls to the bucket keep failing: put."
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastbucketfailing
  - alertname: HoldfastFileDamaged
    eval_time: 12m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast}
      exp_annotations:
        summary: The stored bytes of a file are missing or damaged.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastfiledamaged

- interval: 1m
  input_series:
  - {series: 'holdfast_activity_refused_batches_total{job="holdfast",instance="a",reason="rate"}', values: '0+1x12'}
  - {series: 'holdfast_activity_refused_batches_total{job="holdfast",instance="a",reason="key"}', values: '0+1x12'}
  - {series: 'holdfast_activity_file_failures_total{job="holdfast",instance="a"}', values: '0+1x12'}
  - {series: 'holdfast_activity_events_total{job="holdfast",instance="a",outcome="stored"}', values: '0+90x12'}
  - {series: 'holdfast_activity_events_total{job="holdfast",instance="a",outcome="rejected"}', values: '0+10x12'}
  - {series: 'holdfast_activity_events_total{job="calm",instance="a",outcome="stored"}', values: '0+99x12'}
  - {series: 'holdfast_activity_events_total{job="calm",instance="a",outcome="rejected"}', values: '0+1x12'}
  alert_rule_test:
  - {alertname: HoldfastActivityRefused, eval_time: 10m}
  - alertname: HoldfastActivityRefused
    eval_time: 12m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, reason: rate}
      exp_annotations:
        summary: "Batches of activity events keep being rejected: rate."
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastactivityrefused
  - {alertname: HoldfastActivityFilesFailing, eval_time: 10m}
  - alertname: HoldfastActivityFilesFailing
    eval_time: 12m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast}
      exp_annotations:
        summary: "Activity events cannot be flushed to Parquet or rewritten."
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastactivityfilesfailing
  - {alertname: HoldfastActivityRejected, eval_time: 10m}
  - alertname: HoldfastActivityRejected
    eval_time: 12m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast}
      exp_annotations:
        summary: "More than 5 % of the activity events are rejected."
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastactivityrejected

- interval: 1m
  input_series:
  - {series: 'holdfast_metrics_samples_total{job="holdfast",instance="a",outcome="stored"}', values: '0+98x12'}
  - {series: 'holdfast_metrics_samples_total{job="holdfast",instance="a",outcome="refused"}', values: '0+2x12'}
  - {series: 'holdfast_metrics_samples_total{job="calm",instance="a",outcome="stored"}', values: '0+999x12'}
  - {series: 'holdfast_metrics_samples_total{job="calm",instance="a",outcome="refused"}', values: '0+1x12'}
  - {series: 'holdfast_metrics_segment_failures_total{job="holdfast",instance="a"}', values: '0+1x12'}
  - {series: 'holdfast_metrics_rule_evaluations_total{job="holdfast",instance="a",outcome="failed"}', values: '0+1x12'}
  - {series: 'holdfast_metrics_rule_evaluations_total{job="calm",instance="a",outcome="ok"}', values: '0+1x12'}
  - {series: 'holdfast_metrics_alert_messages_total{job="holdfast",instance="a",outcome="failed"}', values: '0+1x12'}
  - {series: 'holdfast_metrics_alert_messages_total{job="calm",instance="a",outcome="ok"}', values: '0+1x12'}
  alert_rule_test:
  - {alertname: HoldfastMetricsRefused, eval_time: 10m}
  - alertname: HoldfastMetricsRefused
    eval_time: 12m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast}
      exp_annotations:
        summary: "More than 1 % of the samples are rejected."
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastmetricsrefused
  - {alertname: HoldfastMetricsSegmentsFailing, eval_time: 10m}
  - alertname: HoldfastMetricsSegmentsFailing
    eval_time: 12m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast}
      exp_annotations:
        summary: "Samples cannot be compacted, downsampled or moved."
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastmetricssegmentsfailing
  - {alertname: HoldfastMetricsRulesFailing, eval_time: 10m}
  - alertname: HoldfastMetricsRulesFailing
    eval_time: 12m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast}
      exp_annotations:
        summary: "Recording or alerting rules keep failing."
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastmetricsrulesfailing
  - {alertname: HoldfastMetricsAlertsUndelivered, eval_time: 10m}
  - alertname: HoldfastMetricsAlertsUndelivered
    eval_time: 12m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast}
      exp_annotations:
        summary: "A receiver does not take alerts."
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastmetricsalertsundelivered

- interval: 1m
  input_series:
  - {series: 'holdfast_suggest_queries_total{job="holdfast",instance="a",outcome="unavailable"}', values: '0+1x12'}
  - {series: 'holdfast_suggest_queries_total{job="holdfast",instance="b",outcome="empty"}', values: '0+1x12'}
  alert_rule_test:
  - {alertname: HoldfastSuggestUnavailable, eval_time: 10m}
  - alertname: HoldfastSuggestUnavailable
    eval_time: 12m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast, instance: a}
      exp_annotations:
        summary: a cannot serve queries for suggestions.
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastsuggestunavailable

- name: the quota of key-value entries
  interval: 1m
  input_series:
  - {series: 'holdfast_kv_used_bytes{job="holdfast",instance="a"}', values: '90x6'}
  - {series: 'holdfast_kv_quota_bytes{job="holdfast",instance="a"}', values: '100x6'}
  - {series: 'holdfast_kv_used_bytes{job="calm",instance="a"}', values: '70x6'}
  - {series: 'holdfast_kv_quota_bytes{job="calm",instance="a"}', values: '100x6'}
  - {series: 'holdfast_kv_used_bytes{job="unlimited",instance="a"}', values: '90x6'}
  - {series: 'holdfast_kv_quota_bytes{job="unlimited",instance="a"}', values: '0x6'}
  alert_rule_test:
  - {alertname: HoldfastKVQuotaNearlyFull, eval_time: 4m}
  - alertname: HoldfastKVQuotaNearlyFull
    eval_time: 6m
    exp_alerts:
    - exp_labels: {severity: warning, job: holdfast}
      exp_annotations:
        summary: "Key-value entries use 90% of their quota."
        runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastkvquotanearlyfull
