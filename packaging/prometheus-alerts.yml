# Alert rules for Prometheus. docs/reference/alerts.md has a runbook for each alert.
#
# Scrape each node's --metrics or --admin port under `job_name: hamster`. One failure raises one alert, with no need for
# Alertmanager's inhibition: the recording rules find the causes, and the alert of a consequence stays silent while a
# cause explains it. All rules are in one group, because each needs the results of those above it.
#
# A target is identified by `instance` and, under Kubernetes, by `namespace`. A node is identified by `cluster_id` and
# `node_name`. src/node/metrics/monitoring_tests.rs checks this file against the exported metrics.

groups:
  - name: hamster
    rules:
      # The label `site` says where the runbooks are. By default it is the label `runbook_site` of a target, which the
      # Helm chart sets, or else a running node that is scraped at HOST:PORT. Without the label, the links lead to this
      # Prometheus. To choose a site yourself, remove the # before `labels`.
      - record: hamster:runbooks
        # labels: {site: "https://hamster-console.example.com"}
        expr: |
          label_replace(
            topk(1, sum by (runbook_site) (up{job="hamster",runbook_site!=""})), "site", "$1", "runbook_site", "(.+)"
          )
          or on () label_replace(
            topk(
              1, max by (instance) (hamster_uptime_seconds{instance=~".+:[0-9]+"} and on (instance) hamster_node_info)
            ),
            "site", "http://$1", "instance", "(.+)"
          )
          or on () vector(1)

      # ---- Which node is behind which target

      # A dead node cannot tell its name, so the name is remembered until a day after its target has left service
      # discovery.
      - record: hamster:target:remembered
        expr: topk by (namespace, instance) (1, last_over_time(hamster:target:listed_at[1d]) > time() - 86400)

      - record: hamster:target:listed_at
        expr: |
          topk by (namespace, instance) (1, max by (namespace, cluster_id, cluster_name, node_name, instance) (
            timestamp(hamster_node_info)
          ))
          or on (namespace, instance) (
            0 * hamster:target:remembered + time() and on (namespace, instance) up{job="hamster"}
          )

      # The targets that are listed now. One that has never told its name, as version 0.4 does not, is named by its
      # address, and has no cluster_id.
      - record: hamster:target
        expr: |
          group by (namespace, cluster_id, cluster_name, node_name, instance) (
            hamster:target:listed_at
            or on (namespace, instance) label_replace(
              up{job="hamster"} or hamster_ready, "node_name", "$1", "instance", "(.*)"
            )
          )

      - record: hamster:target:scraped
        expr: hamster:target and on (namespace, instance) (hamster_ready or up{job="hamster"} == 1)

      # ---- Nodes and links

      - record: hamster:link:up
        expr: |
          min by (namespace, cluster_id, cluster_name, node_name, peer) (
            hamster_peer_up
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          )

      # Each member that another node knows: 1 if any node has a link to it, and otherwise 0.
      - record: hamster:node:reached
        expr: |
          max without (peer) (
            label_replace(max without (node_name) (hamster:link:up), "node_name", "$1", "peer", "(.*)")
          )

      # A node that keeps freezing counts as dead also in the moments in which it answers.
      - record: hamster:node:dead
        expr: |
          (hamster:node:reached == 0 unless on (cluster_id, node_name) hamster:target:scraped)
          or (
            0 * hamster:node:reached
            and avg_over_time(hamster:node:reached[10m]) < 0.5 and changes(hamster:node:reached[10m]) >= 4
            unless on (cluster_id, node_name) (
              hamster:target and on (namespace, instance) min_over_time(up{job="hamster"}[10m]) == 1
            )
          )

      # Targets that do not answer, except those of dead nodes. Nameless targets are taken for the dead nodes that have
      # no known target, if there are enough of those.
      - record: hamster:target:failing
        expr: |
          hamster:target unless hamster:target:scraped
          unless on (cluster_id, node_name) hamster:node:dead
          unless (
            hamster:target{cluster_id=""}
            and on () (
              count(hamster:target{cluster_id=""} unless hamster:target:scraped)
              <= count(hamster:node:dead unless on (cluster_id, node_name) hamster:target)
            )
          )

      # Clusters of which no target answers, with the number of their targets.
      - record: hamster:cluster:dark
        expr: |
          count by (namespace, cluster_id, cluster_name) (
            (hamster:target:remembered or on (namespace, instance) hamster:target:failing)
            and on (cluster_id) hamster:target:failing
            unless on (cluster_id) hamster:target:scraped
          )

      # Nodes that are dead, or that cannot be scraped while no peer can tell whether they run.
      - record: hamster:node:down
        expr: |
          hamster:node:dead
          or (hamster:target:failing and on (cluster_id) hamster:cluster:dark == 1)
          or (hamster:target:failing{cluster_id=""} unless on (cluster_id) hamster:cluster:dark)

      - record: hamster:node:unready
        expr: hamster:target and on (namespace, instance) hamster_ready == 0

      # Nodes that are not ready for a reason that has an alert of its own.
      - record: hamster:node:faulty
        expr: |
          hamster:target and on (namespace, instance) (
            hamster_disk_fault == 1 or hamster_master_key_missing == 1 or hamster_metadata_inconsistent == 1
            or abs(hamster_clock_skew_seconds) > 900 and hamster_ready == 0
          )

      - record: hamster:cluster:leaderless
        expr: |
          max by (namespace, cluster_id, cluster_name) (
            hamster_raft_leader_known
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          ) == 0

      # Nodes whose links say nothing about the network.
      - record: hamster:node:absent
        expr: |
          hamster:node:dead or (
            hamster:node:unready unless on (namespace, instance) hamster_waits_for{kind="quorum"} == 1
          )

      - record: hamster:link:failing
        expr: |
          group by (namespace, cluster_id, cluster_name, node_name, peer) (
            hamster:link:up == 0
            or (hamster_peer_link_faulty == 1)
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          )
          unless on (cluster_id, node_name) hamster:node:absent
          unless on (cluster_id, peer) label_replace(hamster:node:absent, "peer", "$1", "node_name", "(.*)")

      # The same links in both directions, whichever end has reported them.
      - record: hamster:link:bad
        expr: |
          group by (namespace, cluster_id, cluster_name, node_name, peer) (
            hamster:link:failing
            or label_replace(label_replace(label_replace(hamster:link:failing,
              "end", "$1", "peer", "(.*)"), "peer", "$1", "node_name", "(.*)"), "node_name", "$1", "end", "(.*)")
          )

      # Of the two ends of a bad link, the node with more bad links takes the blame. The nodes' numbers break a tie.
      - record: hamster:node:suspicion
        expr: |
          count without (peer) (hamster:link:bad) + max by (namespace, cluster_id, cluster_name, node_name) (
            1 / (2 + hamster_node_number)
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          )
          or count without (peer) (hamster:link:bad)

      - record: hamster:node:cut_off
        expr: |
          group without (peer) (
            hamster:link:bad * ignoring (peer) group_left () hamster:node:suspicion
            >= ignoring (node_name) group_left ()
            max without (node_name) (label_replace(hamster:node:suspicion, "peer", "$1", "node_name", "(.*)"))
          )

      # ---- Drives

      # Every drive of a node reports the fault of the data directory's disk as its own.
      - record: hamster:drive:failed
        expr: |
          max by (namespace, instance, drive) (hamster_drive_fault == 1 or hamster_drive_corrupting == 1)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) hamster_disk_fault == 1

      - record: hamster:drive:slow
        expr: |
          max by (namespace, instance, drive) (hamster_drive_slow + hamster_drive_unstable > 0)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target

      - record: hamster:node:full
        expr: |
          max by (namespace, instance) (
            hamster_disk_available_bytes < hamster_disk_reserve_bytes + clamp_max(
              hamster_disk_reserve_bytes / 4, 64 * 1024 * 1024
            )
          )
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target

      - record: hamster:drive:filling
        expr: |
          min by (namespace, instance, drive) (
            0 * (hamster_drive_full == 1)
            or hamster_drive_room_bytes / (hamster_drive_room_bytes + hamster_drive_used_bytes) < 0.1
            or hamster_drive_free_bytes / (hamster_drive_free_bytes + hamster_drive_used_bytes) < 0.1
          )
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) hamster:node:full
          unless on (namespace, instance, drive) hamster_drive_fault == 1

      # Drives fill evenly, so most of them run out of room together.
      - record: hamster:cluster:filling
        expr: |
          count by (namespace, cluster_id, cluster_name) (hamster:drive:filling) > 1
          and 2 * count by (namespace, cluster_id, cluster_name) (hamster:drive:filling)
          > count by (namespace, cluster_id, cluster_name) (
            hamster_drive_fault
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          )

      - record: hamster:node:damaged
        expr: |
          sum by (namespace, instance) (hamster_damaged_regions > 0)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) last_over_time(hamster:drive:failed[70m])

      - record: hamster:node:commits_failed
        expr: |
          sum by (namespace, instance) (increase(hamster_failed_commits_total[1h]) > 0)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) (
            last_over_time(hamster:drive:failed[70m]) or max_over_time(hamster_disk_fault[70m]) == 1
          )

      # ---- What the causes explain

      # The number of nodes and drives that do not work. Each has a critical alert.
      - record: hamster:cluster:outages
        expr: |
          count by (namespace, cluster_id, cluster_name) (
            group by (namespace, cluster_id, cluster_name, node_name) (
              hamster:node:down or hamster:node:cut_off
              or hamster:node:unready unless on (cluster_id, node_name) hamster:link:bad
            )
            or hamster:drive:failed
          )

      # A node that is not ready may have stale findings and counts.
      - record: hamster:cluster:check
        expr: |
          max by (namespace, cluster_id, cluster_name, check) (
            (hamster_health_check and on (namespace, instance) hamster_ready == 1)
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          )

      # An object that only some nodes cannot read is behind a bad link.
      - record: hamster:cluster:blobs
        expr: |
          max by (namespace, cluster_id, cluster_name, state) (
            (
              hamster_blobs{state="lost"}
              or hamster_blobs{state="critical"} unless on (namespace, instance) hamster_ready == 0
            )
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          )
          or min by (namespace, cluster_id, cluster_name, state) (
            (hamster_blobs{state="unavailable"} unless on (namespace, instance) hamster_ready == 0)
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          )

      - record: hamster:cluster:unwritable
        expr: max without (check) (hamster:cluster:check{check="writes_impossible"})

      # A refused upload takes no space, so a cluster that only gets large objects never uses up its last room. A series
      # begins with its first refusals.
      - record: hamster:cluster:refusing_uploads
        expr: |
          group by (namespace, cluster_id, cluster_name) (
            (
              increase(hamster_requests_total{status="507"}[30m]) > 0
              or increase(hamster_requests_total{status="507"}[5m])
              unless increase(hamster_requests_total{status="507"}[5m] offset 30m)
            )
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
            and on (cluster_id) hamster:drive:filling
          )

      - record: hamster:cluster:repairing
        expr: |
          group by (namespace, cluster_id, cluster_name) (
            (rate(hamster_job_done_blobs_total{name=~"repair|drain|spread"}[10m]) > 0)
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          )

      # Targets with a known cause that can make any number of their requests fail.
      - record: hamster:node:disabled
        expr: |
          group by (namespace, instance) (
            hamster:node:unready or hamster:node:full
            or hamster:target and on (cluster_id, node_name) (hamster:node:down or hamster:node:cut_off)
            or hamster:target and on (cluster_id) (
              hamster:cluster:dark or hamster:cluster:leaderless or hamster:cluster:unwritable
              or hamster:cluster:blobs{state="unavailable"} > 0
            )
          )

      # Those, and the targets with a known cause that makes only a few requests fail or slow.
      - record: hamster:node:troubled
        expr: hamster:node:disabled or group by (namespace, instance) (hamster:drive:failed)

      # Targets whose failing background work has a known cause.
      - record: hamster:node:disturbed
        expr: |
          hamster:node:troubled or group by (namespace, instance) (
            hamster:target and on (cluster_id) (hamster:cluster:outages or hamster:cluster:blobs{state="lost"} > 0)
          )

      # ---- Alerts: availability

      # HamsterNoLeader names the nodes whose loss has cost the quorum. An alert that was firing before then stays.
      - alert: HamsterDown
        expr: |
          (
            hamster:node:dead
            * on (cluster_id, node_name) group_left (instance) topk by (cluster_id, node_name) (
              1, hamster:target:remembered
            )
            or on (cluster_id, node_name) hamster:node:down
          )
          unless on (cluster_id, node_name) (
            hamster:node:dead and on (cluster_id) hamster:cluster:leaderless
            unless on (cluster_id, node_name) ALERTS{alertname="HamsterDown",alertstate="firing"}
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node_name }} is down"
          description: &impact >-
            {{ range query (printf "hamster:cluster:blobs{cluster_id='%s'} > 0" $labels.cluster_id)
            | sortByLabel "state" -}}
            Objects or parts that are {{ .Labels.state }}: {{ printf "%.0f" .Value }}. {{ end -}}
            {{ if query (printf "hamster:cluster:unwritable{cluster_id='%s'}" $labels.cluster_id) -}}
            New objects cannot be stored. {{ end -}}
            {{ if query (printf "hamster:cluster:leaderless{cluster_id='%s'}" $labels.cluster_id) -}}
            The cluster has no quorum. {{ end -}}
            Run `hamster status` before you stop any node.
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterdown'

      - alert: HamsterClusterDown
        expr: hamster:cluster:dark > 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: >-
            No node of the cluster {{ $labels.cluster_name }} can be scraped:
            {{ range query (printf "hamster:target:failing{cluster_id='%s'}" $labels.cluster_id)
            | sortByLabel "node_name" }}
            {{- .Labels.node_name }} does not answer. {{ end }}
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterclusterdown'

      # A node with one of these faults cannot vote, and has an alert of its own.
      - alert: HamsterNoLeader
        expr: |
          hamster:cluster:leaderless
          unless on (cluster_id) (
            hamster:target and on (namespace, instance) (hamster_disk_fault == 1 or hamster_metadata_inconsistent == 1)
            unless on (cluster_id) (hamster:node:dead or hamster:node:cut_off)
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: >-
            The cluster {{ $labels.cluster_name }} has no quorum, so reads and writes fail.
            {{ range query (printf "hamster:node:dead{cluster_id='%s'}" $labels.cluster_id)
            | sortByLabel "node_name" }}
            {{- .Labels.node_name }} is down. {{ end -}}
            {{ range query (printf "hamster:node:cut_off{cluster_id='%s'}" $labels.cluster_id)
            | sortByLabel "node_name" }}
            {{- .Labels.node_name }} is cut off. {{ end }}
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsternoleader'

      - alert: HamsterPeerUnreachable
        expr: |
          hamster:node:cut_off
          unless on (cluster_id, node_name) (
            hamster:node:cut_off and on (cluster_id) hamster:cluster:leaderless
            unless on (cluster_id, node_name) ALERTS{alertname="HamsterPeerUnreachable",alertstate="firing"}
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $labels.node_name }} has no working link to
            {{- range $position, $link := sortByLabel "peer" (query
            (printf "hamster:link:bad{cluster_id='%s',node_name='%s'}" $labels.cluster_id $labels.node_name))
            }}{{ if $position }},{{ end }} {{ $link.Labels.peer }}{{ end }}
          description: *impact
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterpeerunreachable'

      - alert: HamsterNotReady
        expr: |
          hamster:node:unready unless hamster:node:faulty
          unless (
            hamster:node:unready and on (cluster_id) hamster:cluster:leaderless
            unless on (namespace, instance) hamster_waits_for{kind="fault"} == 1
          )
          unless on (cluster_id, node_name) hamster:link:bad
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node_name }} is running but not ready"
          description: *impact
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsternotready'

      - alert: HamsterMasterKeyMissing
        expr: |
          (hamster_master_key_missing == 1)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node_name }} is missing a master key that the cluster uses"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamstermasterkeymissing'

      - alert: HamsterDiskFault
        expr: |
          (hamster_disk_fault == 1)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of the data directory of {{ $labels.node_name }} is hung or failing"
          description: *impact
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterdiskfault'

      - alert: HamsterRestarts
        expr: |
          (max by (namespace, instance) (resets(hamster_uptime_seconds[1h])) >= 3)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (cluster_id, node_name) ALERTS{alertname="HamsterDown",alertstate="firing"}
          unless on (namespace, instance) max_over_time(hamster_disk_fault[70m]) == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_name }} restarted {{ $value }} times within an hour"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterrestarts'

      - record: hamster:node:server_error_ratio
        expr: |
          sum by (namespace, instance) (rate(hamster_requests_total{status=~"5..",status!~"501|503|507"}[5m]))
          / sum by (namespace, instance) (rate(hamster_requests_total[5m]))
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target

      # It waits for longer than its window, so that the errors of a past failure do not raise it. A failed drive or a
      # lost object explains only a small share of errors.
      - alert: HamsterServerErrors
        expr: |
          (hamster:node:server_error_ratio > 0.05 unless on (namespace, instance) hamster:node:disabled)
          or (
            hamster:node:server_error_ratio > 0.001
            unless on (namespace, instance) hamster:node:troubled
            unless on (cluster_id) hamster:cluster:blobs{state="lost"} > 0
          )
        for: 6m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the requests to {{ $labels.node_name }} fail with a server error
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterservererrors'

      - alert: HamsterSlowDown
        expr: |
          (
            sum by (namespace, instance) (rate(hamster_requests_total{status="503"}[5m]))
            / sum by (namespace, instance) (rate(hamster_requests_total[5m])) > 0.01
          )
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) hamster:node:disabled
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_name }} rejects {{ $value | humanizePercentage }} of its requests with 503"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterslowdown'

      - alert: HamsterConnectionsRefused
        expr: |
          (sum by (namespace, instance) (rate(hamster_connections_refused_total[5m])) > 0)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) hamster:node:troubled
        for: 6m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_name }} is refusing connections at its connection limit"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterconnectionsrefused'

      # ---- Alerts: monitoring

      - alert: HamsterScrapeFailing
        expr: hamster:target:failing unless hamster:node:down unless on (cluster_id) hamster:cluster:dark
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_name }} cannot be scraped at {{ $labels.instance }}, but no node reports it as down"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterscrapefailing'

      # A member that Prometheus has never seen may be one of the nameless targets.
      - alert: HamsterTargetMissing
        expr: |
          hamster:node:reached{cluster_id!=""} == 1
          unless on (cluster_id, node_name) hamster:target
          unless on (cluster_id, node_name) (
            hamster:node:reached and on () hamster:target{cluster_id=""}
            unless on (cluster_id, node_name) (
              hamster:target:remembered unless on () hamster:target:failing{cluster_id=""}
            )
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_name }} is running, but is not among the targets of Prometheus"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamstertargetmissing'

      - alert: HamsterNotMonitored
        expr: |
          group by (namespace, cluster_id, cluster_name) (
            hamster:target:remembered unless on (cluster_id) hamster:target
          )
          unless on () hamster:target:failing{cluster_id=""}
          or (absent(up{job="hamster"}) unless on () hamster:target:remembered)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: >-
            Prometheus has no target for {{ with $labels.cluster_name }}the cluster {{ . }}{{ else }}Hamster{{ end }}.
            {{ range query (printf "hamster:target:remembered{cluster_id='%s'}" $labels.cluster_id)
            | sortByLabel "node_name" }}
            {{- .Labels.node_name }} has vanished. {{ end }}
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsternotmonitored'

      # ---- Alerts: data

      # No failure silences this alert, except that of a cluster's only drive. Drives that open after a start are no
      # failure.
      - alert: HamsterUnreadableBlobs
        expr: |
          sum without (state) (
            hamster:cluster:blobs{state="lost"}
            or hamster:cluster:blobs{state="unavailable"}
            unless on (cluster_id) (
              hamster:cluster:check{check="single_drive"} and on (cluster_id) hamster:drive:failed
            )
            unless on (cluster_id) (
              hamster:cluster:check{check="drive_opening"} unless on (cluster_id) hamster:cluster:outages
            )
          ) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} objects or parts of the cluster {{ $labels.cluster_name }} cannot be read"
          description: *impact
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterunreadableblobs'

      # The alert of a single outage tells of these objects itself. After the outage, a repair that makes progress has
      # six hours.
      - alert: HamsterNoRedundancy
        expr: |
          max without (state) (hamster:cluster:blobs{state="critical"} > 0)
          unless on (cluster_id) hamster:cluster:outages == 1
          unless on (cluster_id) (
            hamster:cluster:repairing and last_over_time(hamster:cluster:outages[6h]) unless hamster:cluster:outages
          )
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} objects or parts of the cluster {{ $labels.cluster_name }} have no redundancy left"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsternoredundancy'

      - alert: HamsterWritesImpossible
        expr: |
          (hamster:cluster:unwritable or hamster:cluster:refusing_uploads)
          unless on (cluster_id) (
            (hamster:cluster:outages == 1 or hamster:node:full or hamster:cluster:check{check="drive_opening"})
            unless on (cluster_id) hamster:drive:filling == 0
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            The cluster {{ $labels.cluster_name }} has too few working drives with room for new objects.
            {{ range query (printf "0 == hamster:drive:filling{cluster_id='%s'}" $labels.cluster_id)
            | sortByLabel "node_name" }}
            Drive {{ .Labels.drive }} of {{ .Labels.node_name }} is full. {{ end }}
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterwritesimpossible'

      # Once the damage is found on a drive, the alert of that drive takes over.
      - alert: HamsterCorruptRead
        expr: |
          (sum by (namespace, instance) (increase(hamster_corrupt_reads_total[1h])) > 0)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (cluster_id) (
            (hamster_damaged_regions > 0 or increase(hamster_drive_corrupt_shards_total[70m]) > 0)
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          )
          unless on (namespace, instance) last_over_time(hamster:drive:failed[70m])
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node_name }} read a block with a checksum mismatch"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamstercorruptread'

      - alert: HamsterDamagedSegment
        expr: hamster:node:damaged
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node_name }} found {{ $value }} damaged regions in its segments"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterdamagedsegment'

      - alert: HamsterFailedCommit
        expr: hamster:node:commits_failed
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node_name }} could not write or sync a group commit"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterfailedcommit'

      - alert: HamsterRepairStuck
        expr: |
          max without (check) (hamster:cluster:check{check="stuck"})
          unless on (cluster_id) (hamster:cluster:outages or hamster:drive:filling == 0 or hamster:node:full)
          unless on (cluster_id) ALERTS{alertname="HamsterNoRedundancy",alertstate="firing"}
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The cluster {{ $labels.cluster_name }} has objects that cannot be repaired or moved"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterrepairstuck'

      # The findings that have no alert of their own.
      - alert: HamsterUnhealthy
        expr: |
          hamster:cluster:check{check=~"history_misdated|recovery_unconfirmed|replication_resynchronising"}
          or (
            (
              hamster:cluster:check{check=~"degraded|misplaced|class_spilled"}
              or hamster:cluster:check{check=~"node_out|drive_out|drive_opening|drive_unverified"}
            )
            unless on (cluster_id) (
              hamster:cluster:outages or hamster:cluster:repairing or hamster:cluster:check{check="stuck"}
              or hamster:drive:filling or hamster:node:full
            )
          )
          or (
            hamster_health_check{check=~"sweep_held|index_memory|encryption_off"}
            or hamster_health_check{check=~"checkpoint_failing|suspect_shards|metadata_copies"}
            unless on (namespace, instance) (
              hamster:node:troubled or hamster_metadata_copies < hamster_metadata_copies_wanted
            )
          )
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          or hamster_health_check{check="node_warning"}
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) hamster:node:full
          unless on (cluster_id) ALERTS{alertname=~"HamsterClockSkew|HamsterClockWrong"}
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.node_name }}{{ . }}{{ else }}The cluster {{ $labels.cluster_name }}{{ end }}
            has reported the finding {{ $labels.check }} for an hour
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterunhealthy'

      # An outage explains no errors of the jobs that work only on the metadata. A full drive explains those of moves.
      - alert: HamsterJobFailing
        expr: |
          (sum by (namespace, instance, name) (increase(hamster_job_errors_total[15m])) > 0)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) hamster:node:disabled
          unless on (namespace, instance, name) (
            increase(hamster_job_errors_total{name!~"lifecycle|usage|upkeep"}[15m])
            and on (namespace, instance) hamster:node:disturbed
            or increase(hamster_job_errors_total{name=~"spread|transition|optimize|rebalance"}[15m])
            and on (namespace, instance) (hamster:target and on (cluster_id) hamster:drive:filling)
          )
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The job {{ $labels.name }} keeps failing on {{ $labels.node_name }}"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterjobfailing'

      - alert: HamsterScrubOverdue
        expr: |
          (time() - hamster_scrub_finished_timestamp_seconds > 2 * hamster_scrub_interval_seconds)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) hamster:node:troubled
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_name }} has not completed a scrub for twice the scrub interval"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterscruboverdue'

      # ---- Alerts: disks

      - alert: HamsterDriveFault
        expr: hamster:drive:failed and on (namespace, instance, drive) hamster_drive_fault == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Drive {{ $labels.drive }} of {{ $labels.node_name }} is missing, hung or failing"
          description: *impact
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterdrivefault'

      - alert: HamsterDriveCorrupting
        expr: hamster:drive:failed unless on (namespace, instance, drive) hamster_drive_fault == 1
        labels: {severity: critical}
        annotations:
          summary: "Drive {{ $labels.drive }} of {{ $labels.node_name }} keeps corrupting shards"
          description: *impact
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterdrivecorrupting'

      - alert: HamsterDriveErrors
        expr: |
          max by (namespace, instance, drive) (
            increase(hamster_drive_read_errors_total[1h]) + increase(hamster_drive_hangs_total[1h]) > 0
            or increase(hamster_drive_write_errors_total[1h]) > 0
            unless on (namespace, instance) hamster:node:commits_failed
            or increase(hamster_drive_corrupt_shards_total[1h]) > 0 unless on (namespace, instance) hamster:node:damaged
          )
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance, drive) (
            hamster:drive:slow or last_over_time(
              ALERTS{alertname=~"HamsterDrive(Fault|Corrupting|Slow)",alertstate="firing"}[70m]
            )
          )
          unless on (namespace, instance) last_over_time(ALERTS{alertname="HamsterDiskFault",alertstate="firing"}[70m])
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Drive {{ $labels.drive }} of {{ $labels.node_name }} has had errors, corrupt shards or hangs"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterdriveerrors'

      - alert: HamsterDriveSlow
        expr: |
          hamster:drive:slow
          unless on (namespace, instance, drive) ALERTS{alertname="HamsterDriveFault",alertstate="firing"}
          unless on (namespace, instance) ALERTS{alertname="HamsterDiskFault",alertstate="firing"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Drive {{ $labels.drive }} of {{ $labels.node_name }} is slow or unstable"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterdriveslow'

      - alert: HamsterClusterAlmostFull
        expr: hamster:cluster:filling unless on (cluster_id) ALERTS{alertname="HamsterWritesImpossible"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} drives of the cluster {{ $labels.cluster_name }} have less than 10% of their room left"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterclusteralmostfull'

      - alert: HamsterDriveAlmostFull
        expr: |
          hamster:drive:filling
          unless on (cluster_id) ALERTS{alertname="HamsterClusterAlmostFull",alertstate="firing"}
          unless on (cluster_id) ALERTS{alertname="HamsterWritesImpossible"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            Drive {{ $labels.drive }} of {{ $labels.node_name }} has {{ $value | humanizePercentage }} of its room left
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterdrivealmostfull'

      - alert: HamsterDiskFull
        expr: hamster:node:full
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $labels.node_name }} cannot store new data: its data directory has {{ $value | humanize1024 }}B left
          description: *impact
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterdiskfull'

      - alert: HamsterDiskFillingUp
        expr: |
          (predict_linear(hamster_disk_available_bytes[6h], 24 * 3600) < hamster_disk_reserve_bytes)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) (hamster:node:full or hamster:drive:filling{drive="0"})
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The disk of the data directory of {{ $labels.node_name }} will be full within a day"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterdiskfillingup'

      - alert: HamsterSlowDisk
        expr: |
          (
            histogram_quantile(
              0.99, sum by (namespace, instance, le) (rate(hamster_commit_duration_seconds_bucket[10m]))
            ) > 0.25
          )
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) (hamster:node:troubled or hamster:drive:slow)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The p99 group commit time of {{ $labels.node_name }} is {{ $value | humanizeDuration }}"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterslowdisk'

      - alert: HamsterCompactionLag
        expr: |
          (
            sum by (namespace, instance) (hamster_dead_bytes) > 1e9
            > 2 * sum by (namespace, instance) (hamster_live_bytes)
          )
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) (hamster:node:troubled or hamster:drive:filling == 0)
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.node_name }} holds {{ $value | humanize1024 }}B of dead data that compaction has not reclaimed
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamstercompactionlag'

      # ---- Alerts: metadata

      - alert: HamsterClockWrong
        expr: |
          (abs(hamster_clock_skew_seconds) > 900 and hamster_ready == 0)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node_name }} is not ready, because its clock is {{ $value | humanizeDuration }} off"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterclockwrong'

      - record: hamster:node:skewed
        expr: |
          (abs(hamster_clock_skew_seconds) > 2)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target

      # Two voters each find the other's clock wrong. The clock of Prometheus breaks the tie.
      - record: hamster:node:mistimed
        expr: |
          hamster:node:skewed and on (namespace, instance) abs(
            hamster_clock_seconds - timestamp(hamster_clock_seconds)
          ) > 1

      - alert: HamsterClockSkew
        expr: |
          (hamster:node:mistimed or hamster:node:skewed unless on (cluster_id) hamster:node:mistimed)
          unless on (namespace, instance) ALERTS{alertname="HamsterClockWrong"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.node_name }} is {{ $value | humanizeDuration }} off the cluster's time"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterclockskew'

      - alert: HamsterErrorsLogged
        expr: |
          (sum by (namespace, instance) (increase(hamster_log_events_total{level="error"}[10m])) > 0)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) hamster:node:disturbed
          unless on (namespace, instance) (
            ALERTS{alertname=~"Hamster.+",alertname!="HamsterErrorsLogged",alertstate="firing"}
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_name }} keeps logging errors"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamstererrorslogged'

      - alert: HamsterApplyLag
        expr: |
          (hamster_raft_last_log_index - hamster_raft_applied_index > 10000)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) (hamster:node:troubled or hamster:drive:slow)
          unless on (namespace, instance) ALERTS{alertname="HamsterSlowDisk"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_name }} has {{ $value }} unapplied Raft log entries"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterapplylag'

      - alert: HamsterMetadataInconsistent
        expr: |
          (hamster_metadata_inconsistent == 1)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The metadata of {{ $labels.node_name }} has failed its check"
          description: *impact
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamstermetadatainconsistent'

      - alert: HamsterMetadataCopiesMissing
        expr: |
          (hamster_metadata_copies < hamster_metadata_copies_wanted)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) (
            hamster:node:unready or hamster:node:full or hamster:drive:failed or hamster:drive:filling == 0
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_name }} has too few copies of its metadata"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamstermetadatacopiesmissing'

      - alert: HamsterMetadataCheckOverdue
        expr: |
          (hamster_metadata_check_age_seconds > 3 * 86400)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) hamster:node:troubled
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The metadata of {{ $labels.node_name }} has not passed a check for three days"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamstermetadatacheckoverdue'

      - alert: HamsterMetadataRebuilt
        expr: |
          (increase(hamster_metadata_rebuilds_total[1h]) > 0)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_name }} has rebuilt its damaged metadata store"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamstermetadatarebuilt'

      - alert: HamsterMetadataStoreStalls
        expr: |
          (rate(hamster_metadata_store_stalls_total[10m]) > 1)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) (hamster:node:troubled or hamster:drive:slow)
          unless on (namespace, instance) ALERTS{alertname="HamsterSlowDisk"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The metadata store of {{ $labels.node_name }} stalls {{ $value | humanize }} times a second"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamstermetadatastorestalls'

      # ---- Alerts: load

      - alert: HamsterCoreBusy
        expr: |
          (max by (namespace, instance) (rate(hamster_core_busy_seconds_total[10m])) > 0.95)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) (hamster:node:troubled or ALERTS{alertname="HamsterSlowDown"})
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "A core of {{ $labels.node_name }} is {{ $value | humanizePercentage }} busy"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamstercorebusy'

      - alert: HamsterBuffersFull
        expr: |
          (max by (namespace, instance) (hamster_buffers_used_bytes / hamster_buffers_limit_bytes) > 0.9)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          unless on (namespace, instance) (hamster:node:troubled or ALERTS{alertname="HamsterSlowDown"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Body buffers are over 90% full on a core of {{ $labels.node_name }}"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterbuffersfull'

      - alert: HamsterQuotaAlmostFull
        expr: |
          max by (namespace, cluster_id, cluster_name, bucket, prefix) (
            (hamster_bucket_quota_used_ratio > 0.9 or hamster_prefix_quota_used_ratio > 0.9)
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.bucket }}{{ $labels.prefix }} has used {{ $value | humanizePercentage }} of its quota"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterquotaalmostfull'

      - alert: HamsterHistoryAlmostFull
        expr: |
          max by (namespace, cluster_id, cluster_name, bucket) (
            (hamster_bucket_history_bytes / hamster_bucket_history_limit_bytes > 0.9)
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          )
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The history of {{ $labels.bucket }} has used {{ $value | humanizePercentage }} of its limit"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterhistoryalmostfull'

      - alert: HamsterRewindIncomplete
        expr: max without (check) (hamster:cluster:check{check="rewind_incomplete"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A rewind in the cluster {{ $labels.cluster_name }} has not restored all its keys"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterrewindincomplete'

      - alert: HamsterAccessLogDropped
        expr: |
          (increase(hamster_access_log_dropped_total[15m]) > 0)
          * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_name }} dropped {{ $value | humanize }} lines of its access log"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsteraccesslogdropped'

      # ---- Alerts: notifications and replication

      - record: hamster:receiver:failing
        expr: |
          max by (namespace, cluster_id, cluster_name, target) (
            (hamster_rule_target_failing > 0)
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          )

      - alert: HamsterTargetFailing
        expr: hamster:receiver:failing
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The target {{ $labels.target }} of the cluster {{ $labels.cluster_name }} keeps failing"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamstertargetfailing'

      - alert: HamsterNotificationLag
        expr: |
          max by (namespace, cluster_id, cluster_name, bucket, target) (
            (hamster_rule_lag_seconds{kind="notification"} > 60)
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          )
          unless on (cluster_id, target) hamster:receiver:failing
          unless on (cluster_id) hamster:cluster:leaderless
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The notifications of {{ $labels.bucket }} for {{ $labels.target }} are over a minute behind"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsternotificationlag'

      - alert: HamsterReplicationLag
        expr: |
          max by (namespace, cluster_id, cluster_name, bucket, target, rule) (
            (hamster_rule_lag_seconds{kind="replication"} > 900)
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          )
          unless on (cluster_id, target) hamster:receiver:failing
          unless on (cluster_id) hamster:cluster:leaderless
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The replica of {{ $labels.bucket }} at {{ $labels.target }} is over 15 minutes behind"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterreplicationlag'

      - alert: HamsterReplicationFailed
        expr: |
          max by (namespace, cluster_id, cluster_name, bucket, target) (
            (hamster_rule_failed_versions > 0)
            * on (namespace, instance) group_left (cluster_id, cluster_name, node_name) hamster:target
          )
          unless on (cluster_id, target) hamster:receiver:failing
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Versions of {{ $labels.bucket }} cannot be replicated to {{ $labels.target }}"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterreplicationfailed'

      - alert: HamsterChangesMissed
        expr: max without (check) (hamster:cluster:check{check="changes_missed"})
        labels: {severity: warning}
        annotations:
          summary: "A target of the cluster {{ $labels.cluster_name }} has missed changes"
          runbook_url: '{{ or (query "hamster:runbooks" | first | label "site") $externalURL }}/consoles/hamster.html#hamsterchangesmissed'
