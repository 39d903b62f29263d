# Unit tests of the alert rules: promtool test rules packaging/prometheus-alerts-test.yml

rule_files: [prometheus-alerts.yml]
evaluation_interval: 1m

tests:
  # A healthy node raises no alerts.
  - interval: 1m
    input_series:
      - {series: 'up{job="hamster",instance="a"}', values: '1x60'}
      - {series: 'hamster_ready{instance="a"}', values: '1x60'}
      - {series: 'hamster_uptime_seconds{instance="a"}', values: '0+60x60'}
      - {series: 'hamster_requests_total{instance="a",core="0",operation="GetObject",status="200"}', values: '0+6000x60'}
      - {series: 'hamster_requests_total{instance="a",core="0",operation="GetObject",status="404"}', values: '0+6000x60'}
      - {series: 'hamster_corrupt_reads_total{instance="a",core="0"}', values: '0x60'}
      - {series: 'hamster_damaged_regions{instance="a",core="0"}', values: '0x60'}
      - {series: 'hamster_failed_commits_total{instance="a",core="0"}', values: '0x60'}
      - {series: 'hamster_disk_available_bytes{instance="a"}', values: '9e11-1e6x60'}
      - {series: 'hamster_disk_reserve_bytes{instance="a"}', values: '268435456x60'}
      - {series: 'hamster_raft_leader_known{instance="a"}', values: '1x60'}
      - {series: 'hamster_raft_last_log_index{instance="a"}', values: '0+6000x60'}
      - {series: 'hamster_raft_applied_index{instance="a"}', values: '0+6000x60'}
      - {series: 'hamster_core_busy_seconds_total{instance="a",core="0"}', values: '0+50x60'}
    alert_rule_test:
      - {alertname: HamsterDown, eval_time: 60m, exp_alerts: []}
      - {alertname: HamsterNotReady, eval_time: 60m, exp_alerts: []}
      - {alertname: HamsterRestarts, eval_time: 60m, exp_alerts: []}
      - {alertname: HamsterServerErrors, eval_time: 60m, exp_alerts: []}
      - {alertname: HamsterCorruptRead, eval_time: 60m, exp_alerts: []}
      - {alertname: HamsterDamagedSegment, eval_time: 60m, exp_alerts: []}
      - {alertname: HamsterFailedCommit, eval_time: 60m, exp_alerts: []}
      - {alertname: HamsterDiskFull, eval_time: 60m, exp_alerts: []}
      - {alertname: HamsterDiskFillingUp, eval_time: 60m, exp_alerts: []}
      - {alertname: HamsterNoLeader, eval_time: 60m, exp_alerts: []}
      - {alertname: HamsterApplyLag, eval_time: 60m, exp_alerts: []}
      - {alertname: HamsterCoreBusy, eval_time: 60m, exp_alerts: []}

  # One node is down, another is not ready, and a third restarts every ten minutes.
  - interval: 1m
    input_series:
      - {series: 'up{job="hamster",instance="a"}', values: '1x10 0x10'}
      - {series: 'up{job="other",instance="x"}', values: '0x20'}
      - {series: 'hamster_ready{instance="b"}', values: '1x5 0x20'}
      - {series: 'hamster_master_key_missing{instance="b"}', values: '0x5 1x20'}
      - {series: 'hamster_disk_fault{instance="b"}', values: '0x5 1x20'}
      - {series: 'hamster_peer_up{instance="b",peer="a",link="raft"}', values: '1x5 0x20'}
      - {series: 'hamster_uptime_seconds{instance="c"}', values: '0+60x9 0+60x9 0+60x9 0+60x9'}
    alert_rule_test:
      - {alertname: HamsterDown, eval_time: 11m, exp_alerts: []}
      - alertname: HamsterDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, job: hamster}
            exp_annotations: {summary: a cannot be scraped, runbook_url: docs/reference/alerts.md#hamsterdown}
      - alertname: HamsterNotReady
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, instance: b}
            exp_annotations: {summary: b is running but not ready, runbook_url: docs/reference/alerts.md#hamsternotready}
      - alertname: HamsterMasterKeyMissing
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, instance: b}
            exp_annotations: {summary: b is missing a master key that the cluster uses, runbook_url: docs/reference/alerts.md#hamstermasterkeymissing}
      - alertname: HamsterDiskFault
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, instance: b}
            exp_annotations: {summary: The disk of b is hung or failing, runbook_url: docs/reference/alerts.md#hamsterdiskfault}
      - alertname: HamsterPeerUnreachable
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, peer: a, link: raft}
            exp_annotations: {summary: b has no connection to a, runbook_url: docs/reference/alerts.md#hamsterpeerunreachable}
      - alertname: HamsterRestarts
        eval_time: 39m
        exp_alerts:
          - exp_labels: {severity: warning, instance: c}
            exp_annotations: {summary: c restarted 3 times within an hour, runbook_url: docs/reference/alerts.md#hamsterrestarts}

  # A failing disk: corruption, a sync error, blobs without redundancy, and some requests that fail with 500.
  - interval: 1m
    input_series:
      - {series: 'hamster_corrupt_reads_total{instance="a",core="0"}', values: '0x10 1x20'}
      - {series: 'hamster_failed_commits_total{instance="a",core="1"}', values: '0x10 1x20'}
      - {series: 'hamster_blobs{instance="a",state="critical"}', values: '7x30'}
      - {series: 'hamster_blobs{instance="a",state="degraded"}', values: '9x30'}
      - {series: 'hamster_damaged_regions{instance="a",core="0"}', values: '1x30'}
      - {series: 'hamster_damaged_regions{instance="a",core="1"}', values: '2x30'}
      - {series: 'hamster_requests_total{instance="a",core="0",operation="PutObject",status="200"}', values: '0+99x30'}
      - {series: 'hamster_requests_total{instance="a",core="0",operation="PutObject",status="500"}', values: '0+1x30'}
      - {series: 'hamster_requests_total{instance="a",core="0",operation="PutObject",status="501"}', values: '0+50x30'}
    alert_rule_test:
      - alertname: HamsterCorruptRead
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: a read a block with a checksum mismatch, runbook_url: docs/reference/alerts.md#hamstercorruptread}
      - alertname: HamsterFailedCommit
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: a could not write or sync a group commit, runbook_url: docs/reference/alerts.md#hamsterfailedcommit}
      - alertname: HamsterNoRedundancy
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, state: critical}
            exp_annotations: {summary: 'a reports 7 objects or parts with no redundancy left', runbook_url: docs/reference/alerts.md#hamsternoredundancy}
      - alertname: HamsterDamagedSegment
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: a found 3 damaged regions in its segments, runbook_url: docs/reference/alerts.md#hamsterdamagedsegment}
      - alertname: HamsterServerErrors
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: 0.6667% of the requests to a fail with a server error, runbook_url: docs/reference/alerts.md#hamsterservererrors}

  # One disk is slow and will be full within a day. Another is already full.
  - interval: 1m
    input_series:
      - {series: 'hamster_disk_available_bytes{instance="a"}', values: '1e10-1e7x120'}
      - {series: 'hamster_disk_reserve_bytes{instance="a"}', values: '268435456x120'}
      - {series: 'hamster_disk_available_bytes{instance="b"}', values: '268435455x120'}
      - {series: 'hamster_disk_reserve_bytes{instance="b"}', values: '268435456x120'}
      # A large store has a large reserve, and 2 GB above it are not full.
      - {series: 'hamster_disk_available_bytes{instance="c"}', values: '21e9x120'}
      - {series: 'hamster_disk_reserve_bytes{instance="c"}', values: '19e9x120'}
      - {series: 'hamster_raft_last_log_index{instance="a"}', values: '0+6000x120'}
      - {series: 'hamster_raft_applied_index{instance="a"}', values: '0+5000x120'}
      - {series: 'hamster_commit_duration_seconds_bucket{instance="a",core="0",le="0.25"}', values: '0+90x120'}
      - {series: 'hamster_commit_duration_seconds_bucket{instance="a",core="0",le="0.5"}', values: '0+100x120'}
      - {series: 'hamster_commit_duration_seconds_bucket{instance="a",core="0",le="+Inf"}', values: '0+100x120'}
    alert_rule_test:
      - alertname: HamsterDiskFillingUp
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: The disk of a will be full within a day, runbook_url: docs/reference/alerts.md#hamsterdiskfillingup}
      - alertname: HamsterDiskFull
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: critical, instance: b}
            exp_annotations: {summary: 'b cannot store new data: its disk has 256MiB left', runbook_url: docs/reference/alerts.md#hamsterdiskfull}
      - alertname: HamsterApplyLag
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: a has 30000 unapplied Raft log entries, runbook_url: docs/reference/alerts.md#hamsterapplylag}
      - alertname: HamsterSlowDisk
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: The p99 group commit time of a is 475ms, runbook_url: docs/reference/alerts.md#hamsterslowdisk}

  # Overload: 503 for one request in twenty, a busy core, full buffers, refused connections, dropped log lines.
  - interval: 1m
    input_series:
      - {series: 'hamster_requests_total{instance="a",core="0",operation="PutObject",status="200"}', values: '0+95x60'}
      - {series: 'hamster_requests_total{instance="a",core="0",operation="PutObject",status="503"}', values: '0+5x60'}
      - {series: 'hamster_core_busy_seconds_total{instance="a",core="0"}', values: '0+60x60'}
      - {series: 'hamster_core_busy_seconds_total{instance="a",core="1"}', values: '0+6x60'}
      - {series: 'hamster_buffers_used_bytes{instance="a",core="0"}', values: '100x60'}
      - {series: 'hamster_buffers_limit_bytes{instance="a",core="0"}', values: '100x60'}
      - {series: 'hamster_connections_refused_total{instance="a",core="0"}', values: '0+6x60'}
      - {series: 'hamster_access_log_dropped_total{instance="a"}', values: '0x50 15'}
    alert_rule_test:
      - alertname: HamsterSlowDown
        eval_time: 50m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: a rejects 5% of its requests with 503, runbook_url: docs/reference/alerts.md#hamsterslowdown}
      - alertname: HamsterCoreBusy
        eval_time: 50m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, core: '0'}
            exp_annotations: {summary: Core 0 of a is 100% busy, runbook_url: docs/reference/alerts.md#hamstercorebusy}
      - alertname: HamsterBuffersFull
        eval_time: 50m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, core: '0'}
            exp_annotations: {summary: Body buffers are over 90% full on core 0 of a, runbook_url: docs/reference/alerts.md#hamsterbuffersfull}
      - alertname: HamsterConnectionsRefused
        eval_time: 50m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: a is refusing connections at its connection limit, runbook_url: docs/reference/alerts.md#hamsterconnectionsrefused}
      - {alertname: HamsterAccessLogDropped, eval_time: 49m, exp_alerts: []}

  # One node has a skewed clock and keeps logging errors. Another is healthy.
  - interval: 1m
    input_series:
      - {series: 'hamster_clock_skew_seconds{instance="a"}', values: '-40x60'}
      - {series: 'hamster_clock_skew_seconds{instance="b"}', values: '1x60'}
      - {series: 'hamster_log_events_total{instance="a",level="error",target="raft"}', values: '0+1x60'}
      - {series: 'hamster_log_events_total{instance="b",level="info",target="raft"}', values: '0+1x60'}
    alert_rule_test:
      - alertname: HamsterClockSkew
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: "The clock of a is -40 s off the cluster's time", runbook_url: docs/reference/alerts.md#hamsterclockskew}
      - alertname: HamsterErrorsLogged
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: a keeps logging errors, runbook_url: docs/reference/alerts.md#hamstererrorslogged}

  # One node has a missing drive, an almost full one, and every problem that follows. Another has recovered.
  - interval: 1m
    input_series:
      - {series: 'hamster_health_status{instance="a"}', values: '2x90'}
      - {series: 'hamster_health_status{instance="b"}', values: '1x30 0x60'}
      - {series: 'hamster_health_check{instance="a",check="stuck"}', values: '1x90'}
      - {series: 'hamster_health_check{instance="a",check="writes_impossible"}', values: '2x90'}
      - {series: 'hamster_health_check{instance="b",check="other_profile"}', values: '0x90'}
      - {series: 'hamster_blobs{instance="a",state="lost"}', values: '3x90'}
      - {series: 'hamster_blobs{instance="b",state="lost"}', values: '0x90'}
      - {series: 'hamster_blobs{instance="b",state="healthy"}', values: '9x90'}
      - {series: 'hamster_drive_fault{instance="a",drive="1"}', values: '1x90'}
      - {series: 'hamster_drive_fault{instance="a",drive="2"}', values: '0x90'}
      - {series: 'hamster_drive_free_bytes{instance="a",drive="2"}', values: '5x90'}
      - {series: 'hamster_drive_used_bytes{instance="a",drive="2"}', values: '95x90'}
      - {series: 'hamster_drive_free_bytes{instance="b",drive="1"}', values: '50x90'}
      - {series: 'hamster_drive_used_bytes{instance="b",drive="1"}', values: '50x90'}
      - {series: 'hamster_job_errors_total{instance="a",name="repair"}', values: '0+1x90'}
      - {series: 'hamster_job_errors_total{instance="b",name="repair"}', values: '0x80 1x10'}
      - {series: 'hamster_scrub_finished_timestamp_seconds{instance="a"}', values: '1x90'}
      - {series: 'hamster_scrub_interval_seconds{instance="a"}', values: '600x90'}
      - {series: 'hamster_scrub_finished_timestamp_seconds{instance="b"}', values: '0+60x90'}
      - {series: 'hamster_scrub_interval_seconds{instance="b"}', values: '600x90'}
    alert_rule_test:
      - alertname: HamsterUnreadableBlobs
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, state: lost}
            exp_annotations: {summary: "a reports 3 objects or parts that are lost", runbook_url: docs/reference/alerts.md#hamsterunreadableblobs}
      - alertname: HamsterWritesImpossible
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, check: writes_impossible}
            exp_annotations: {summary: "a has too few working drives for new objects", runbook_url: docs/reference/alerts.md#hamsterwritesimpossible}
      - alertname: HamsterRepairStuck
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, check: stuck}
            exp_annotations: {summary: "a reports objects that cannot be repaired or moved", runbook_url: docs/reference/alerts.md#hamsterrepairstuck}
      - alertname: HamsterUnhealthy
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: "a has not reported the cluster's health as OK for an hour", runbook_url: docs/reference/alerts.md#hamsterunhealthy}
      - alertname: HamsterJobFailing
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, name: repair}
            exp_annotations: {summary: "The job repair keeps failing on a", runbook_url: docs/reference/alerts.md#hamsterjobfailing}
      - alertname: HamsterScrubOverdue
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: "a has not completed a scrub for twice the scrub interval", runbook_url: docs/reference/alerts.md#hamsterscruboverdue}
      - alertname: HamsterDriveFault
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, drive: '1'}
            exp_annotations: {summary: "Drive 1 of a is missing, hung or failing", runbook_url: docs/reference/alerts.md#hamsterdrivefault}
      - alertname: HamsterDriveAlmostFull
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, drive: '2'}
            exp_annotations: {summary: "Drive 2 of a has 5% of its space left", runbook_url: docs/reference/alerts.md#hamsterdrivealmostfull}

  - interval: 1m
    input_series:
      - {series: 'hamster_drive_corrupting{instance="a",drive="1"}', values: '0x10 1x10'}
      - {series: 'hamster_drive_corrupting{instance="a",drive="2"}', values: '0x20'}
      - {series: 'hamster_drive_slow{instance="a",drive="1"}', values: '0x18 1x2'}
      - {series: 'hamster_drive_unstable{instance="a",drive="1"}', values: '0x20'}
      - {series: 'hamster_drive_slow{instance="a",drive="2"}', values: '0x20'}
      - {series: 'hamster_drive_unstable{instance="a",drive="2"}', values: '1x20'}
      - {series: 'hamster_drive_read_errors_total{instance="a",drive="1"}', values: '7x20'}
      - {series: 'hamster_drive_write_errors_total{instance="a",drive="1"}', values: '0x20'}
      - {series: 'hamster_drive_corrupt_shards_total{instance="a",drive="1"}', values: '0x10 20x10'}
      - {series: 'hamster_drive_hangs_total{instance="a",drive="1"}', values: '0x20'}
      - {series: 'hamster_drive_read_errors_total{instance="a",drive="2"}', values: '7x20'}
      - {series: 'hamster_drive_write_errors_total{instance="a",drive="2"}', values: '0x20'}
      - {series: 'hamster_drive_corrupt_shards_total{instance="a",drive="2"}', values: '0x20'}
      - {series: 'hamster_drive_hangs_total{instance="a",drive="2"}', values: '0x20'}
    alert_rule_test:
      - alertname: HamsterDriveCorrupting
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, drive: "1"}
            exp_annotations: {summary: "Drive 1 of a keeps corrupting shards", runbook_url: docs/reference/alerts.md#hamsterdrivecorrupting}
      - alertname: HamsterDriveErrors
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, drive: "1"}
            exp_annotations: {summary: "Drive 1 of a has had errors, corrupt shards or hangs", runbook_url: docs/reference/alerts.md#hamsterdriveerrors}
      - alertname: HamsterDriveSlow
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, drive: "2"}
            exp_annotations: {summary: "Drive 2 of a is slow or unstable", runbook_url: docs/reference/alerts.md#hamsterdriveslow}

  - interval: 1m
    input_series:
      - {series: 'hamster_rule_lag_seconds{instance="a",kind="replication",bucket="late",target="b",rule="all"}', values: '0+100x20'}
      - {series: 'hamster_rule_lag_seconds{instance="a",kind="replication",bucket="busy",target="b",rule="all"}', values: '100x20'}
      - {series: 'hamster_rule_lag_seconds{instance="a",kind="notification",bucket="late",target="hook"}', values: '100x20'}
      - {series: 'hamster_rule_target_failing{instance="a",bucket="late",target="hook"}', values: '1x20'}
      - {series: 'hamster_rule_target_failing{instance="a",bucket="late",target="b"}', values: '0x18 1x2'}
      - {series: 'hamster_rule_failed_versions{instance="a",bucket="late",target="b"}', values: '3x20'}
      - {series: 'hamster_health_check{instance="a",check="changes_missed"}', values: '1x20'}
      - {series: 'hamster_health_check{instance="a",check="rewind_incomplete"}', values: '1x20'}
    alert_rule_test:
      - alertname: HamsterTargetFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, target: hook}
            exp_annotations: {summary: "The target hook keeps failing", runbook_url: docs/reference/alerts.md#hamstertargetfailing}
      - alertname: HamsterNotificationLag
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, bucket: late, target: hook}
            exp_annotations: {summary: "The notifications of late for hook are over a minute behind", runbook_url: docs/reference/alerts.md#hamsternotificationlag}
      - alertname: HamsterReplicationLag
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, bucket: late, target: b, rule: all}
            exp_annotations: {summary: "The replica of late at b is over 15 minutes behind", runbook_url: docs/reference/alerts.md#hamsterreplicationlag}
      - alertname: HamsterReplicationFailed
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, bucket: late, target: b}
            exp_annotations: {summary: "Versions of late cannot be replicated to b", runbook_url: docs/reference/alerts.md#hamsterreplicationfailed}
      - alertname: HamsterRewindIncomplete
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: "A rewind has not restored all its keys", runbook_url: docs/reference/alerts.md#hamsterrewindincomplete}
      - alertname: HamsterChangesMissed
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: "A target has missed changes", runbook_url: docs/reference/alerts.md#hamsterchangesmissed}
  - interval: 1m
    input_series:
      - {series: 'hamster_metadata_inconsistent{instance="a"}', values: '1x20'}
      - {series: 'hamster_metadata_inconsistent{instance="b"}', values: '0x18 1x2'}
      - {series: 'hamster_metadata_copies{instance="a"}', values: '1x20'}
      - {series: 'hamster_metadata_copies{instance="b"}', values: '2x20'}
      - {series: 'hamster_metadata_copies_wanted{instance="a"}', values: '2x20'}
      - {series: 'hamster_metadata_copies_wanted{instance="b"}', values: '2x20'}
      - {series: 'hamster_metadata_check_age_seconds{instance="a"}', values: '300000+60x20'}
      - {series: 'hamster_metadata_check_age_seconds{instance="b"}', values: '86400+60x20'}
      - {series: 'hamster_metadata_rebuilds_total{instance="a"}', values: '0x10 1x10'}
      - {series: 'hamster_metadata_rebuilds_total{instance="b"}', values: '1x20'}
    alert_rule_test:
      - alertname: HamsterMetadataInconsistent
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: "The metadata of a has failed its check", runbook_url: docs/reference/alerts.md#hamstermetadatainconsistent}
      - alertname: HamsterMetadataCopiesMissing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: "a has too few copies of its metadata", runbook_url: docs/reference/alerts.md#hamstermetadatacopiesmissing}
      - alertname: HamsterMetadataCheckOverdue
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: "The metadata of a has not passed a check for three days", runbook_url: docs/reference/alerts.md#hamstermetadatacheckoverdue}
      - alertname: HamsterMetadataRebuilt
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: "a has rebuilt its damaged metadata store", runbook_url: docs/reference/alerts.md#hamstermetadatarebuilt}
