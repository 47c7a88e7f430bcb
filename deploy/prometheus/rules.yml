# Alerts for Holdfast: see docs/operations/monitoring.md. Each cluster needs a job of its own, with "holdfast" in its name.
groups:
- name: holdfast
  rules:
  - alert: HoldfastUnhealthy
    expr: max by (job, kind) (holdfast_cluster_findings{level="error"}) > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "The cluster is not healthy: {{ $labels.kind }}."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastunhealthy

  - alert: HoldfastHealthWarning
    expr: max by (job, kind) (holdfast_cluster_findings{level="warning"}) > 0
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "The health of the cluster has a warning: {{ $labels.kind }}."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfasthealthwarning

  - alert: HoldfastShardTimeOff
    expr: max by (job, shard) (abs(holdfast_shard_time_offset_seconds)) > 5
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "The time of shard {{ $labels.shard }} differs from its leader's clock."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastshardtimeoff

  - alert: HoldfastShardWithoutLeader
    expr: sum by (job, shard) (holdfast_shard_leader) != 1
    for: 30s
    labels: {severity: critical}
    annotations:
      summary: "Shard {{ $labels.shard }} has no leader, or more than one."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastshardwithoutleader

  - alert: HoldfastVotersMissing
    expr: max by (job, shard) (holdfast_shard_missing_voters) > 0
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: "Shard {{ $labels.shard }} lacks voters."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastvotersmissing

  - alert: HoldfastReplicasDiffer
    expr: max by (job, shard) (increase(holdfast_shard_diverged_total[1h])) > 0
    labels: {severity: critical}
    annotations:
      summary: "A replica of shard {{ $labels.shard }} differs from the others."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastreplicasdiffer

  - alert: HoldfastShardHalted
    expr: max by (job, shard) (holdfast_shard_halted) > 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "A replica of shard {{ $labels.shard }} cannot apply a log entry."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastshardhalted

  - alert: HoldfastCapFilling
    expr: max by (job, cap) (holdfast_cap_used / holdfast_cap_max) > 0.4
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The cap {{ $labels.cap }} is more than 40 % full."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastcapfilling

  - alert: HoldfastOutboxStalled
    expr: max by (job) (holdfast_queue_outbox_stalled_seconds) > 60
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "Follow-ups and dependency updates of tasks are not being delivered."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastoutboxstalled

  - alert: HoldfastDiskNearlyFull
    expr: holdfast_disk_free_bytes < 5e9
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} has less than 5 GB of free disk space."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastdisknearlyfull

  - alert: HoldfastClusterUnreachable
    expr: max by (job) (up{job=~".*holdfast.*"}) == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "Prometheus reaches no node of {{ $labels.job }}."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastclusterunreachable

  - alert: HoldfastScrapeFails
    expr: up{job=~".*holdfast.*"} == 0
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: "Prometheus cannot scrape {{ $labels.instance }}."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastscrapefails

  - alert: HoldfastNodeDown
    expr: max by (job) (holdfast_cluster_members) > max by (job) (holdfast_cluster_members_alive)
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: "A node of {{ $labels.job }} is down."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastnodedown

  - alert: HoldfastFrequentElections
    expr: max by (job, shard) (changes(holdfast_shard_term[10m])) > 3
    labels: {severity: warning}
    annotations:
      summary: "Shard {{ $labels.shard }} had more than three elections in 10 minutes."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastfrequentelections

  - alert: HoldfastReplicaBehind
    expr: max by (job, shard) (holdfast_shard_commit_index) - on (job, shard) group_right () holdfast_shard_applied_index > 10000
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} is more than 10,000 entries behind in shard {{ $labels.shard }}."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastreplicabehind

  - alert: HoldfastSlowDisk
    expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(holdfast_raft_log_sync_seconds_bucket[5m]))) > 0.1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "More than 1% of the log syncs on {{ $labels.instance }} take over 100 ms."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastslowdisk

  - alert: HoldfastOverloaded
    expr: sum by (job, instance) (rate(holdfast_frames_refused_total{reason="REASON_OVERLOADED"}[5m])) > 0
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} rejects requests of SDKs because it is overloaded."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastoverloaded

  - alert: HoldfastRequestMemoryFull
    expr: rate(holdfast_request_memory_refused_total[5m]) > 0
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} rejects requests because their client has used its share of memory."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastrequestmemoryfull

  - alert: HoldfastClockOff
    expr: abs(holdfast_clock_offset_seconds) > 0.25
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "The clock of {{ $labels.instance }} is more than 250 ms off."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastclockoff

  - alert: HoldfastMixedVersions
    expr: count by (job) (count by (job, version, commit) (holdfast_build_info)) > 1
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "The nodes of {{ $labels.job }} run different versions."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastmixedversions

  - alert: HoldfastCertificateExpires
    expr: holdfast_certificate_expiry_timestamp_seconds < time() + 30 * 86400
    labels: {severity: warning}
    annotations:
      summary: "The certificate {{ $labels.file }} of {{ $labels.instance }} expires within 30 days."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastcertificateexpires

  - alert: HoldfastCertificateReloadFails
    expr: holdfast_certificate_reload_failing == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot reload {{ $labels.file }}."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastcertificatereloadfails

  - alert: HoldfastKeyRingReloadFails
    expr: holdfast_encryption_reload_failed == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot reload its key ring."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastkeyringreloadfails

  - alert: HoldfastBackupTooOld
    expr: time() - max by (job) (holdfast_backup_last_success_timestamp_seconds) > 3 * 3600
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }} has no backup from the last three hours."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastbackuptooold

  - alert: HoldfastBackupFails
    expr: holdfast_backup_last_failure_timestamp_seconds > holdfast_backup_last_success_timestamp_seconds
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} fails to make or prune backups."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastbackupfails

  - alert: HoldfastLogoutNoticesWait
    expr: sum by (job, receiver) (holdfast_logout_notices_backlog) > 100
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "More than 100 back-channel logouts wait for {{ $labels.receiver }}."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastlogoutnoticeswait

  - alert: HoldfastLogoutNoticesDropped
    expr: max by (job, receiver) (increase(holdfast_logout_notices_total{outcome="dropped"}[15m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "Back-channel logouts for {{ $labels.receiver }} were dropped."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastlogoutnoticesdropped

  - alert: HoldfastClicksDropped
    expr: sum by (job, reason) (increase(holdfast_link_clicks_dropped_total[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "Clicks on short links are missing in the statistics ({{ $labels.reason }})."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastclicksdropped

  - alert: HoldfastBlockListReloadFails
    expr: holdfast_link_block_list_failed == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot reload the block list of short links."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastblocklistreloadfails

  - alert: HoldfastFlagsNearlyFull
    expr: |
      max by (job) (holdfast_flag_sets) > 0.8 * 10000
      or max by (job) (holdfast_flag_items) > 0.8 * 250000
      or max by (job) (holdfast_flag_definition_bytes) > 0.8 * 128 * 2^20
      or max by (job) (holdfast_flag_history_bytes) > 0.8 * 2 * 2^30
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Feature flags use more than 80% of a limit in {{ $labels.job }}."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastflagsnearlyfull

  - alert: HoldfastQueueBehind
    expr: max by (job, queue) (holdfast_queue_oldest_seconds) > 900 unless on (job, queue) holdfast_queue_paused == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "A ready task in the queue {{ $labels.queue }} has waited for more than 15 minutes."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastqueuebehind

  - alert: HoldfastTasksDie
    expr: max by (job, queue) (increase(holdfast_queue_events_total{event="dead"}[15m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "Tasks in the queue {{ $labels.queue }} have failed for good."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfasttasksdie

  - alert: HoldfastProviderDown
    expr: max by (job, provider) (max_over_time(holdfast_notifications_provider_paused[6m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "The provider of notifications {{ $labels.provider }} keeps failing."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastproviderdown

  - alert: HoldfastNotificationsLost
    expr: sum by (job, channel, reason) (increase(holdfast_notifications_unsent_total{reason=~"expired|template|too_large"}[15m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "Notifications on the channel {{ $labels.channel }} were not sent: {{ $labels.reason }}."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastnotificationslost

  - alert: HoldfastBucketFailing
    expr: sum by (job, cause) (increase(holdfast_files_blob_failures_total{cause!="damaged"}[5m])) > 0 or sum by (job, cause) (increase(holdfast_activity_blob_failures_total{cause!="damaged"}[5m])) > 0 or sum by (job, cause) (increase(holdfast_metrics_blob_failures_total{cause!="damaged"}[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "Calls to the bucket keep failing: {{ $labels.cause }}."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastbucketfailing

  - alert: HoldfastFileDamaged
    expr: sum by (job) (increase(holdfast_files_blob_failures_total{cause="damaged"}[15m])) > 0 or sum by (job) (increase(holdfast_activity_blob_failures_total{cause="damaged"}[15m])) > 0 or sum by (job) (increase(holdfast_metrics_blob_failures_total{cause="damaged"}[15m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "The stored bytes of a file are missing or damaged."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastfiledamaged

  - alert: HoldfastKVQuotaNearlyFull
    expr: max by (job) (holdfast_kv_used_bytes / (holdfast_kv_quota_bytes > 0)) > 0.8
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "Key-value entries use {{ $value | humanizePercentage }} of their quota."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastkvquotanearlyfull

  - alert: HoldfastActivityRefused
    expr: sum by (job, reason) (increase(holdfast_activity_refused_batches_total{reason=~"rate|quota|unavailable"}[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "Batches of activity events keep being rejected: {{ $labels.reason }}."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastactivityrefused

  - alert: HoldfastActivityFilesFailing
    expr: sum by (job) (increase(holdfast_activity_file_failures_total[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "Activity events cannot be flushed to Parquet or rewritten."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastactivityfilesfailing

  - alert: HoldfastActivityRejected
    expr: sum by (job) (rate(holdfast_activity_events_total{outcome="rejected"}[5m])) > 0.05 * sum by (job) (rate(holdfast_activity_events_total[5m]))
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "More than 5 % of the activity events are rejected."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastactivityrejected

  - alert: HoldfastMetricsRefused
    expr: sum by (job) (rate(holdfast_metrics_samples_total{outcome="refused"}[5m])) > 0.01 * sum by (job) (rate(holdfast_metrics_samples_total[5m]))
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "More than 1 % of the samples are rejected."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastmetricsrefused

  - alert: HoldfastMetricsSegmentsFailing
    expr: sum by (job) (increase(holdfast_metrics_segment_failures_total[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "Samples cannot be compacted, downsampled or moved."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastmetricssegmentsfailing

  - alert: HoldfastMetricsRulesFailing
    expr: sum by (job) (increase(holdfast_metrics_rule_evaluations_total{outcome="failed"}[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "Recording or alerting rules keep failing."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastmetricsrulesfailing

  - alert: HoldfastMetricsAlertsUndelivered
    expr: sum by (job) (increase(holdfast_metrics_alert_messages_total{outcome="failed"}[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "A receiver does not take alerts."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastmetricsalertsundelivered

  - alert: HoldfastSuggestUnavailable
    expr: sum by (job, instance) (increase(holdfast_suggest_queries_total{outcome="unavailable"}[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot serve queries for suggestions."
      runbook_url: https://github.com/holdfastdb/holdfast/blob/main/docs/operations/operations.md#holdfastsuggestunavailable
