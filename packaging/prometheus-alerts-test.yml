# Unit tests of the labels, texts and links of alerts: promtool test rules packaging/prometheus-alerts-test.yml
#
# tests/packaging/test_alert_rules.py tests which alerts each failure raises.

rule_files: [prometheus-alerts.yml]
evaluation_interval: 1m

tests:
  - name: a dead node is named, and its runbook is on a node that runs
    interval: 1m
    input_series:
      - {series: 'up{job="hamster",instance="a:9002"}', values: '1x20'}
      - {series: 'up{job="hamster",instance="b:9002"}', values: '1x9 0x10'}
      - {series: 'up{job="other",instance="x:9100"}', values: '0x20'}
      - {series: 'hamster_node_info{instance="a:9002",cluster_id="1",cluster_name="main",node_name="n1"}', values: '1x20'}
      - series: 'hamster_node_info{instance="b:9002",cluster_id="1",cluster_name="main",node_name="n2"}'
        values: '1x9 stale'
      - {series: 'hamster_uptime_seconds{instance="a:9002"}', values: '0+60x20'}
      - {series: 'hamster_uptime_seconds{instance="b:9002"}', values: '9000+60x9 stale'}
      - {series: 'hamster_peer_up{instance="a:9002",peer="n2",link="raft"}', values: '1x9 0x10'}
      - {series: 'hamster_blobs{instance="a:9002",state="critical"}', values: '0x9 2000000x10'}
    alert_rule_test:
      - {alertname: HamsterDown, eval_time: 11m, exp_alerts: []}
      - alertname: HamsterDown
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, instance: 'b:9002', cluster_id: '1', cluster_name: main, node_name: n2}
            exp_annotations:
              summary: n2 is down
              description: 'Objects or parts that are critical: 2000000. Run `hamster status` before you stop any node.'
              runbook_url: http://a:9002/consoles/hamster.html#hamsterdown

  - name: the name of a pod is not an address, so the runbook is where the Helm chart says
    interval: 1m
    external_url: https://prometheus.example.com
    input_series:
      - {series: 'up{job="hamster",namespace="s3",instance="pod-0",runbook_site="http://pods:9002"}', values: '1x20'}
      - series: 'hamster_node_info{namespace="s3",instance="pod-0",cluster_id="1",cluster_name="main",node_name="n1"}'
        values: '1x20'
      - {series: 'hamster_uptime_seconds{namespace="s3",instance="pod-0"}', values: '0+60x20'}
      - {series: 'hamster_raft_leader_known{namespace="s3",instance="pod-0"}', values: '0x20'}
      - {series: 'hamster_peer_up{namespace="s3",instance="pod-0",peer="n2",link="raft"}', values: '0x20'}
      - {series: 'hamster_peer_up{namespace="s3",instance="pod-0",peer="n3",link="raft"}', values: '0x20'}
    alert_rule_test:
      - alertname: HamsterNoLeader
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: s3, cluster_id: '1', cluster_name: main}
            exp_annotations:
              summary: 'The cluster main has no quorum, so reads and writes fail. n2 is down. n3 is down. '
              runbook_url: http://pods:9002/consoles/hamster.html#hamsternoleader

  - name: a Prometheus without targets says so
    interval: 1m
    external_url: https://prometheus.example.com
    alert_rule_test:
      - alertname: HamsterNotMonitored
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: hamster}
            exp_annotations:
              summary: 'Prometheus has no target for Hamster. '
              runbook_url: https://prometheus.example.com/consoles/hamster.html#hamsternotmonitored

  - name: the reserve of a large store is large, and 2 GB above it are not full
    interval: 1m
    input_series:
      - {series: 'up{job="hamster",instance="a"}', values: '1x20'}
      - {series: 'hamster_disk_available_bytes{instance="a"}', values: '21e9x20'}
      - {series: 'hamster_disk_reserve_bytes{instance="a"}', values: '19e9x20'}
    alert_rule_test:
      - {alertname: HamsterDiskFull, eval_time: 20m, exp_alerts: []}
