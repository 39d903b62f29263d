# Alert rules for Prometheus. docs/reference/alerts.md has a runbook for each alert.
#
# Scrape each node's --metrics or --admin port under `job_name: hamster`. Keep each field of a rule on one line:
# src/node/telemetry/metrics/monitoring_tests.rs parses this file and checks it against the exported metrics.

groups:
  - name: hamster-availability
    rules:
      - alert: HamsterDown
        expr: up{job="hamster"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          runbook_url: docs/reference/alerts.md#hamsterdown
      - alert: HamsterNotReady
        expr: hamster_ready == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is running but not ready"
          runbook_url: docs/reference/alerts.md#hamsternotready
      - alert: HamsterMasterKeyMissing
        expr: hamster_master_key_missing == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is missing a master key that the cluster uses"
          runbook_url: docs/reference/alerts.md#hamstermasterkeymissing
      - alert: HamsterPeerUnreachable
        expr: hamster_peer_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no connection to {{ $labels.peer }}"
          runbook_url: docs/reference/alerts.md#hamsterpeerunreachable
      - alert: HamsterDiskFault
        expr: hamster_disk_fault == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is hung or failing"
          runbook_url: docs/reference/alerts.md#hamsterdiskfault
      - alert: HamsterRestarts
        expr: resets(hamster_uptime_seconds[1h]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} restarted {{ $value }} times within an hour"
          runbook_url: docs/reference/alerts.md#hamsterrestarts
      - alert: HamsterServerErrors
        expr: sum by (instance) (rate(hamster_requests_total{status=~"5..",status!~"501|503|507"}[5m])) / sum by (instance) (rate(hamster_requests_total[5m])) > 0.001
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail with a server error"
          runbook_url: docs/reference/alerts.md#hamsterservererrors
      - alert: HamsterSlowDown
        expr: sum by (instance) (rate(hamster_requests_total{status="503"}[5m])) / sum by (instance) (rate(hamster_requests_total[5m])) > 0.01
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects {{ $value | humanizePercentage }} of its requests with 503"
          runbook_url: docs/reference/alerts.md#hamsterslowdown
      - alert: HamsterConnectionsRefused
        expr: sum by (instance) (rate(hamster_connections_refused_total[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is refusing connections at its connection limit"
          runbook_url: docs/reference/alerts.md#hamsterconnectionsrefused

  - name: hamster-data
    rules:
      - alert: HamsterCorruptRead
        expr: sum by (instance) (increase(hamster_corrupt_reads_total[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} read a block with a checksum mismatch"
          runbook_url: docs/reference/alerts.md#hamstercorruptread
      - alert: HamsterDamagedSegment
        expr: sum by (instance) (hamster_damaged_regions) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} found {{ $value }} damaged regions in its segments"
          runbook_url: docs/reference/alerts.md#hamsterdamagedsegment
      - alert: HamsterFailedCommit
        expr: sum by (instance) (increase(hamster_failed_commits_total[15m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} could not write or sync a group commit"
          runbook_url: docs/reference/alerts.md#hamsterfailedcommit
      - alert: HamsterNoRedundancy
        expr: hamster_blobs{state="critical"} > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $value }} objects or parts with no redundancy left"
          runbook_url: docs/reference/alerts.md#hamsternoredundancy
      - alert: HamsterUnreadableBlobs
        expr: hamster_blobs{state=~"unavailable|lost"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $value }} objects or parts that are {{ $labels.state }}"
          runbook_url: docs/reference/alerts.md#hamsterunreadableblobs
      - alert: HamsterWritesImpossible
        expr: hamster_health_check{check="writes_impossible"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has too few working drives for new objects"
          runbook_url: docs/reference/alerts.md#hamsterwritesimpossible
      - alert: HamsterRepairStuck
        expr: hamster_health_check{check="stuck"} > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports objects that cannot be repaired or moved"
          runbook_url: docs/reference/alerts.md#hamsterrepairstuck
      - alert: HamsterUnhealthy
        expr: hamster_health_status > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not reported the cluster's health as OK for an hour"
          runbook_url: docs/reference/alerts.md#hamsterunhealthy
      - alert: HamsterJobFailing
        expr: increase(hamster_job_errors_total[15m]) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The job {{ $labels.name }} keeps failing on {{ $labels.instance }}"
          runbook_url: docs/reference/alerts.md#hamsterjobfailing
      - alert: HamsterScrubOverdue
        expr: time() - hamster_scrub_finished_timestamp_seconds > 2 * hamster_scrub_interval_seconds
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not completed a scrub for twice the scrub interval"
          runbook_url: docs/reference/alerts.md#hamsterscruboverdue

  - name: hamster-disk
    rules:
      - alert: HamsterDriveFault
        expr: hamster_drive_fault == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Drive {{ $labels.drive }} of {{ $labels.instance }} is missing, hung or failing"
          runbook_url: docs/reference/alerts.md#hamsterdrivefault
      - alert: HamsterDriveCorrupting
        expr: hamster_drive_corrupting == 1
        labels: {severity: critical}
        annotations:
          summary: "Drive {{ $labels.drive }} of {{ $labels.instance }} keeps corrupting shards"
          runbook_url: docs/reference/alerts.md#hamsterdrivecorrupting
      - alert: HamsterDriveErrors
        expr: increase(hamster_drive_read_errors_total[1h]) + increase(hamster_drive_write_errors_total[1h]) + increase(hamster_drive_corrupt_shards_total[1h]) + increase(hamster_drive_hangs_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Drive {{ $labels.drive }} of {{ $labels.instance }} has had errors, corrupt shards or hangs"
          runbook_url: docs/reference/alerts.md#hamsterdriveerrors
      - alert: HamsterDriveSlow
        expr: hamster_drive_slow + hamster_drive_unstable > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Drive {{ $labels.drive }} of {{ $labels.instance }} is slow or unstable"
          runbook_url: docs/reference/alerts.md#hamsterdriveslow
      - alert: HamsterDriveAlmostFull
        expr: hamster_drive_free_bytes / (hamster_drive_free_bytes + hamster_drive_used_bytes) < 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Drive {{ $labels.drive }} of {{ $labels.instance }} has {{ $value | humanizePercentage }} of its space left"
          runbook_url: docs/reference/alerts.md#hamsterdrivealmostfull
      - alert: HamsterDiskFull
        expr: hamster_disk_available_bytes < hamster_disk_reserve_bytes + clamp_max(hamster_disk_reserve_bytes / 4, 64 * 1024 * 1024)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot store new data: its disk has {{ $value | humanize1024 }}B left"
          runbook_url: docs/reference/alerts.md#hamsterdiskfull
      - alert: HamsterDiskFillingUp
        expr: predict_linear(hamster_disk_available_bytes[6h], 24 * 3600) < hamster_disk_reserve_bytes and hamster_disk_available_bytes > hamster_disk_reserve_bytes
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within a day"
          runbook_url: docs/reference/alerts.md#hamsterdiskfillingup
      - alert: HamsterSlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(hamster_commit_duration_seconds_bucket[10m]))) > 0.25
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The p99 group commit time of {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          runbook_url: docs/reference/alerts.md#hamsterslowdisk
      - alert: HamsterCompactionLag
        expr: sum by (instance) (hamster_dead_bytes) > 1e9 and sum by (instance) (hamster_dead_bytes) > 2 * sum by (instance) (hamster_live_bytes)
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} holds {{ $value | humanize1024 }}B of dead data that compaction has not reclaimed"
          runbook_url: docs/reference/alerts.md#hamstercompactionlag

  - name: hamster-metadata
    rules:
      - alert: HamsterNoLeader
        expr: hamster_raft_leader_known == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no Raft leader with a quorum: reads and writes fail"
          runbook_url: docs/reference/alerts.md#hamsternoleader
      - alert: HamsterClockSkew
        expr: hamster_clock_skew_seconds > 2 or hamster_clock_skew_seconds < -2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value }} s off the cluster's time"
          runbook_url: docs/reference/alerts.md#hamsterclockskew
      - alert: HamsterErrorsLogged
        expr: sum by (instance) (increase(hamster_log_events_total{level="error"}[10m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps logging errors"
          runbook_url: docs/reference/alerts.md#hamstererrorslogged
      - alert: HamsterApplyLag
        expr: hamster_raft_last_log_index - hamster_raft_applied_index > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} unapplied Raft log entries"
          runbook_url: docs/reference/alerts.md#hamsterapplylag
      - alert: HamsterMetadataInconsistent
        expr: hamster_metadata_inconsistent == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The metadata of {{ $labels.instance }} has failed its check"
          runbook_url: docs/reference/alerts.md#hamstermetadatainconsistent
      - alert: HamsterMetadataCopiesMissing
        expr: hamster_metadata_copies < hamster_metadata_copies_wanted
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has too few copies of its metadata"
          runbook_url: docs/reference/alerts.md#hamstermetadatacopiesmissing
      - alert: HamsterMetadataCheckOverdue
        expr: hamster_metadata_check_age_seconds > 3 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The metadata of {{ $labels.instance }} has not passed a check for three days"
          runbook_url: docs/reference/alerts.md#hamstermetadatacheckoverdue
      - alert: HamsterMetadataRebuilt
        expr: increase(hamster_metadata_rebuilds_total[1h]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has rebuilt its damaged metadata store"
          runbook_url: docs/reference/alerts.md#hamstermetadatarebuilt
      - alert: HamsterMetadataStoreStalls
        expr: rate(hamster_metadata_store_stalls_total[10m]) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The metadata store of {{ $labels.instance }} stalls {{ $value | humanize }} times a second"
          runbook_url: docs/reference/alerts.md#hamstermetadatastorestalls

  - name: hamster-load
    rules:
      - alert: HamsterCoreBusy
        expr: rate(hamster_core_busy_seconds_total[10m]) > 0.95
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Core {{ $labels.core }} of {{ $labels.instance }} is {{ $value | humanizePercentage }} busy"
          runbook_url: docs/reference/alerts.md#hamstercorebusy
      - alert: HamsterBuffersFull
        expr: hamster_buffers_used_bytes / hamster_buffers_limit_bytes > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Body buffers are over 90% full on core {{ $labels.core }} of {{ $labels.instance }}"
          runbook_url: docs/reference/alerts.md#hamsterbuffersfull
      - alert: HamsterQuotaAlmostFull
        expr: max by (bucket) (hamster_bucket_quota_used_ratio) > 0.9 or max by (prefix) (hamster_prefix_quota_used_ratio) > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.bucket }}{{ $labels.prefix }} has used {{ $value | humanizePercentage }} of its quota"
          runbook_url: docs/reference/alerts.md#hamsterquotaalmostfull
      - alert: HamsterHistoryAlmostFull
        expr: max by (bucket) (hamster_bucket_history_bytes / hamster_bucket_history_limit_bytes > 0.9)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The history of the bucket {{ $labels.bucket }} has used {{ $value | humanizePercentage }} of its limit"
          runbook_url: docs/reference/alerts.md#hamsterhistoryalmostfull
      - alert: HamsterRewindIncomplete
        expr: max(hamster_health_check{check="rewind_incomplete"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A rewind has not restored all its keys"
          runbook_url: docs/reference/alerts.md#hamsterrewindincomplete
      - alert: HamsterAccessLogDropped
        expr: increase(hamster_access_log_dropped_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} dropped {{ $value | humanize }} lines of its access log"
          runbook_url: docs/reference/alerts.md#hamsteraccesslogdropped

  - name: hamster-targets
    rules:
      - alert: HamsterTargetFailing
        expr: max by (target) (hamster_rule_target_failing) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The target {{ $labels.target }} keeps failing"
          runbook_url: docs/reference/alerts.md#hamstertargetfailing
      - alert: HamsterNotificationLag
        expr: max by (bucket, target) (hamster_rule_lag_seconds{kind="notification"}) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The notifications of {{ $labels.bucket }} for {{ $labels.target }} are over a minute behind"
          runbook_url: docs/reference/alerts.md#hamsternotificationlag
      - alert: HamsterReplicationLag
        expr: max by (bucket, target, rule) (hamster_rule_lag_seconds{kind="replication"}) > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The replica of {{ $labels.bucket }} at {{ $labels.target }} is over 15 minutes behind"
          runbook_url: docs/reference/alerts.md#hamsterreplicationlag
      - alert: HamsterReplicationFailed
        expr: max by (bucket, target) (hamster_rule_failed_versions) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Versions of {{ $labels.bucket }} cannot be replicated to {{ $labels.target }}"
          runbook_url: docs/reference/alerts.md#hamsterreplicationfailed
      - alert: HamsterChangesMissed
        expr: max(hamster_health_check{check="changes_missed"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "A target has missed changes"
          runbook_url: docs/reference/alerts.md#hamsterchangesmissed
