# Unit tests of the alerts: `promtool test rules prometheus-alerts-test.yaml`.
rule_files: [prometheus-alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a node that is gone is reported once, with the number of nodes that miss it
    interval: 1m
    input_series:
      - series: up{job="weave", instance="node1"}
        values: 1x10
      - series: up{job="weave", instance="node3"}
        values: 1x2 0x10
      - series: weave_peer_reachable{job="weave", instance="node1", peer="7a:00:00:00:00:03", nickname="node3", method="fastdp"}
        values: 1x2 _x10
      - series: weave_peer_reachable{job="weave", instance="node1", peer="7a:00:00:00:00:03", nickname="node3", method="none"}
        values: _x3 0x9
      - series: weave_peer_reachable{job="weave", instance="node2", peer="7a:00:00:00:00:03", nickname="node3", method="none"}
        values: _x3 0x9
      # A machine outside the cluster may be offline.
      - series: weave_peer_reachable{job="weave", instance="node1", peer="7a:00:00:00:00:04", nickname="vm", method="none"}
        values: 0x12
      - series: weave_peer_outside{job="weave", instance="node1", peer="7a:00:00:00:00:04"}
        values: 1x12
    alert_rule_test:
      - {alertname: WeavePeerUnreachable, eval_time: 7m, exp_alerts: []}
      - alertname: WeavePeerUnreachable
        eval_time: 9m
        exp_alerts:
          - exp_labels: {severity: critical, job: weave, peer: "7a:00:00:00:00:03", nickname: node3}
            exp_annotations:
              summary: node3 cannot be reached by 2 nodes.
              description: >-
                Run `weave status` on node3. If the node is gone for good, run `weave rmpeer 7a:00:00:00:00:03` on one of the
                others.
              runbook: docs/reference/metrics.md#weavepeerunreachable
      - alertname: WeaveAgentAbsent
        eval_time: 9m
        exp_alerts:
          - exp_labels: {severity: critical, job: weave, instance: node3}
            exp_annotations:
              summary: The agent on node3 does not answer Prometheus.
              description: >-
                Running pods keep their network, but no pod can start there. On that node run `journalctl -u weave -n 50`, or
                `kubectl -n kube-system get pods -l 'name in (weave-net,weave-net2)' -o wide`.
              runbook: docs/reference/metrics.md#weaveagentabsent
      # An unreachable peer has no data path either. That is no second alert.
      - {alertname: WeaveNoDataPath, eval_time: 9m, exp_alerts: []}

  - name: an alert fires when the last agent is gone
    interval: 1m
    input_series:
      - series: up{job="weave", instance="node1"}
        values: 1 stale
      - series: up{job="weave", instance="node2"}
        values: 1x9 stale
      - series: up{job="other", instance="node2"}
        values: 1x20
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 14m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="WeaveNoAgents"}', value: 1}

  - name: sleeve is slow only if encryption is not required, and a relay only if the NATs allow better
    interval: 1m
    input_series:
      - series: weave_encryption_required_paths{job="weave", instance="encrypts", method="sleeve"}
        values: 1x40
      - series: weave_paths{job="weave", instance="encrypts", method="sleeve"}
        values: 1x40
      - series: weave_encryption_required_paths{job="weave", instance="plain", method="sleeve"}
        values: 0x40
      - series: weave_paths{job="weave", instance="plain", method="sleeve"}
        values: 1x40
      - series: weave_paths{job="weave", instance="plain", method="relay"}
        values: 1x40
      - series: weave_paths{job="weave", instance="plain", method="fastdp"}
        values: 1x40
      - series: weave_limited_paths{job="weave", instance="plain"}
        values: 1x40
      - series: weave_problems{job="weave", instance="plain", kind="slow_path", severity="warning"}
        values: 1x40
      - series: weave_paths{job="weave", instance="home", method="relay"}
        values: 1x40
      - series: weave_limited_paths{job="weave", instance="home"}
        values: 1x40
      - series: weave_problems{job="weave", instance="home", kind="slow_path", severity="warning"}
        values: 0x40
    promql_expr_test:
      - expr: ALERTS{alertname="WeaveSlowPath", alertstate="firing"}
        eval_time: 35m
        exp_samples:
          - labels: ALERTS{alertname="WeaveSlowPath", alertstate="firing", job="weave", instance="plain", severity="warning"}
            value: 1

  - name: packet loss raises an alert only if the agent warns of it
    interval: 1m
    input_series:
      - series: weave_peer_packet_loss_ratio{job="weave", instance="faulty", nickname="a"}
        values: 0.08x10
      - series: weave_peer_packet_loss_ratio{job="weave", instance="faulty", nickname="b"}
        values: 0x10
      - series: weave_problems{job="weave", instance="faulty", kind="packet_loss", severity="warning"}
        values: 1x10
      - series: weave_peer_packet_loss_ratio{job="weave", instance="congested", nickname="a"}
        values: 0.08x10
      - series: weave_problems{job="weave", instance="congested", kind="packet_loss", severity="warning"}
        values: 0x10
    alert_rule_test:
      - alertname: WeavePacketLoss
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, job: weave, instance: faulty}
            exp_annotations:
              summary: faulty loses up to 8% of its packets with other nodes.
              description: Run `weave nodes` on faulty. It shows the loss on each path.
              runbook: docs/reference/metrics.md#weavepacketloss

  - name: a large mesh counts the peers that have no series
    interval: 1m
    input_series:
      - series: weave_encryption_required_paths{job="weave", instance="node1", method="sleeve"}
        values: 30x40
      - series: weave_peer_reachable{job="weave", instance="node1", nickname="a", method="none"}
        values: 1x40
      - series: weave_paths{job="weave", instance="node1", method="none"}
        values: 70x40
      - series: weave_paths{job="weave", instance="node1", method="sleeve"}
        values: 500x40
      - series: weave_paths{job="weave", instance="node1", method="relay"}
        values: 2x40
      - series: weave_paths{job="weave", instance="node2", method="none"}
        values: 0x40
      - series: weave_paths{job="weave", instance="node2", method="quic"}
        values: 0x40
    alert_rule_test:
      - alertname: WeaveNoDataPath
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: critical, job: weave, instance: node1}
            exp_annotations:
              summary: Pods on node1 cannot reach those on 70 other nodes.
              description: Run `weave status connections` on node1. It says why each method fails.
              runbook: docs/reference/metrics.md#weavenodatapath
      - alertname: WeaveSlowPath
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, job: weave, instance: node1}
            exp_annotations:
              summary: node1 reaches 472 other nodes only by a slow path.
              description: >-
                Run `weave status connections` on node1. It says why the faster methods fail. A firewall may block UDP 6784
                or 6785.
              runbook: docs/reference/metrics.md#weaveslowpath

  - name: failing pods raise an alert unless others start
    interval: 1m
    input_series:
      - series: up{job="weave", instance="node1"}
        values: 1x30
      - series: weave_cni_request_seconds_count{job="weave", instance="all", verb="add", result="error"}
        values: 1+4x20
      - series: weave_cni_request_seconds_count{job="weave", instance="some", verb="add", result="error"}
        values: 1+4x20
      - series: weave_cni_request_seconds_count{job="weave", instance="some", verb="add", result="ok"}
        values: 1+1x20
      - series: weave_cni_request_seconds_count{job="weave", instance="once", verb="add", result="error"}
        values: 1 2x19
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="WeavePodsRefused", instance="all"}', value: 1}

  - name: each other fault has its alert
    interval: 1m
    input_series:
      - series: up{job="weave", instance="node1"}
        values: 1x30
      - series: weave_ready{job="weave", instance="node1"}
        values: 0x30
      - series: weave_paths{job="weave", instance="node1", method="none"}
        values: 1x30
      - series: weave_max_ips{job="weave", instance="node1"}
        values: 1000x30
      - series: weave_ipam_free_ips{job="weave", instance="node1"}
        values: 40x30
      - series: weave_ipam_free_ips{job="weave", instance="node2"}
        values: 50x30
      - series: weavenpc_policy_enforcement_errors{job="weave", instance="node1"}
        values: 0x12 1x18
      - series: weave_other_secret_connections{job="weave", instance="node1"}
        values: 1x30
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="WeaveNotReady", instance="node1"}', value: 1}
          - {labels: '{alertname="WeaveNoDataPath", instance="node1"}', value: 1}
          - {labels: '{alertname="WeaveAddressesRunOut"}', value: 1}
          - {labels: '{alertname="WeavePolicyErrors", instance="node1"}', value: 1}
          - {labels: '{alertname="WeaveSecretsDiffer", instance="node1"}', value: 1}

  - name: outdated policies and another network raise alerts, other causes do not
    interval: 1m
    input_series:
      - series: weave_problem_causes{job="weave", instance="node1", cause="StalePolicies"}
        values: 1x20
      - series: weave_problem_causes{job="weave", instance="node2", cause="PolicyAccess"}
        values: 1x20
      - series: weave_problem_causes{job="weave", instance="node3", cause="OtherNetwork"}
        values: 1x20
      - series: weave_problem_causes{job="weave", instance="node5", cause="StalledUpdate"}
        values: 1x20
      - series: weave_problem_causes{job="weave", instance="node4", cause="Options"}
        values: 1x20
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing", instance!=""})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="WeavePoliciesOutdated", instance="node1"}', value: 1}
          - {labels: '{alertname="WeavePoliciesOutdated", instance="node2"}', value: 1}
          - {labels: '{alertname="WeaveOtherNetwork", instance="node3"}', value: 1}
          - {labels: '{alertname="WeaveUpdateStalled", instance="node5"}', value: 1}

  - name: a broken route, a lost standby and stale routes raise one alert each
    interval: 1m
    input_series:
      - series: weave_route_up{job="weave", instance="node1", destination="192.168.7.0/24", from="all"}
        values: 0x20
      - series: weave_route_up{job="weave", instance="node2", destination="192.168.7.0/24", from="all"}
        values: 0x20
      - series: weave_route_up{job="weave", instance="node1", destination="default", from="billing"}
        values: 1x20
      - series: weave_route_exit_ready{job="weave", instance="node1", destination="default", from="billing", exit="hub1"}
        values: 1x20
      - series: weave_route_exit_ready{job="weave", instance="node1", destination="default", from="billing", exit="hub2"}
        values: 0x20
      - series: weave_problem_causes{job="weave", instance="node1", cause="StaleRoutes"}
        values: 1x20
    promql_expr_test:
      - expr: count by (alertname, destination, exit) (ALERTS{alertstate="firing", alertname=~"WeaveRoute.*|WeaveExit.*"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="WeaveRouteDown", destination="192.168.7.0/24"}', value: 1}
          - {labels: '{alertname="WeaveExitNodeDown", destination="default", exit="hub2"}', value: 1}
          - {labels: '{alertname="WeaveRoutesNotApplied"}', value: 1}

  - name: a healthy cluster has no alerts
    interval: 1m
    input_series:
      - series: up{job="weave", instance="node1"}
        values: 1x60
      - series: weave_ready{job="weave", instance="node1"}
        values: 1x60
      - series: weave_encryption_enabled{job="weave", instance="node1"}
        values: 0x60
      - series: weave_peer_reachable{job="weave", instance="node1", nickname="node2", method="fastdp"}
        values: 1x60
      - series: weave_max_ips{job="weave", instance="node1"}
        values: 1000x60
      - series: weave_ipam_free_ips{job="weave", instance="node1"}
        values: 400x60
      - series: weavenpc_policy_enforcement_errors{job="weave", instance="node1"}
        values: 3x60
      - series: weave_other_secret_connections{job="weave", instance="node1"}
        values: 0x60
    promql_expr_test:
      - {expr: ALERTS, eval_time: 60m, exp_samples: []}
