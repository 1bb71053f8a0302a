# Alerts for Prometheus. docs/reference/metrics.md says how to install them, and has a section for each.
#
# The scrape job must be named `weave`. `nickname` and `instance` name nodes.
# In a large mesh, only `weave_paths` counts all peers.
groups:
  - name: weave
    rules:
      - alert: WeaveAgentAbsent
        expr: up{job="weave"} == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The agent on {{ $labels.instance }} does not answer Prometheus.
          description: >-
            Running pods keep their network, but no pod can start there. On that node run `journalctl -u weave -n 50`, or
            `kubectl -n kube-system get pods -l 'name in (weave-net,weave-net2)' -o wide`.
          runbook: docs/reference/metrics.md#weaveagentabsent

      - alert: WeaveNoAgents
        expr: absent(up{job="weave"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Prometheus finds no agent of weave, so no other alert can fire.
          description: >-
            The agents were removed, or the scrape job `weave` selects none. On Kubernetes, run
            `kubectl -n kube-system get pods -l 'name in (weave-net,weave-net2)' --show-labels`.
          runbook: docs/reference/metrics.md#weavenoagents

      - alert: WeaveNotReady
        expr: weave_ready{job="weave"} == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: No pod can start on {{ $labels.instance }}.
          description: Run `weave status` on {{ $labels.instance }}. The line "Ready" says what the agent waits for.
          runbook: docs/reference/metrics.md#weavenotready

      - alert: WeavePodsRefused
        expr: >-
          sum by (job, instance) (increase(weave_cni_request_seconds_count{job="weave", verb="add", result="error"}[5m])) > 0
          unless on (job, instance) increase(weave_cni_request_seconds_count{job="weave", verb="add", result="ok"}[5m]) > 0
          unless on (job, instance) weave_ready{job="weave"} == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Every attempt to start a pod on {{ $labels.instance }} fails.
          description: The container runtime has the error. On Kubernetes, run `kubectl describe pod` for a pod that waits there.
          runbook: docs/reference/metrics.md#weavepodsrefused

      - alert: WeavePeerUnreachable
        expr: count by (job, peer, nickname) (weave_peer_reachable{job="weave"} == 0) unless on (job, peer) weave_peer_outside
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.nickname }} cannot be reached by {{ $value }} nodes.'
          description: >-
            Run `weave status` on {{ $labels.nickname }}. If the node is gone for good, run
            `weave rmpeer {{ $labels.peer }}` on one of the others.
          runbook: docs/reference/metrics.md#weavepeerunreachable

      - alert: WeaveNoDataPath
        expr: sum by (job, instance) (weave_paths{job="weave", method="none"} > 0)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Pods on {{ $labels.instance }} cannot reach those on {{ $value }} other nodes.
          description: Run `weave status connections` on {{ $labels.instance }}. It says why each method fails.
          runbook: docs/reference/metrics.md#weavenodatapath

      - alert: WeaveSlowPath
        expr: >-
          sum by (job, instance) (
            weave_paths{job="weave", method=~"quic|relay"} > 0
            or weave_paths{job="weave", method="sleeve"} - weave_encryption_required_paths > 0
          )
          unless on (job, instance) (
            weave_limited_paths{job="weave"} > 0 and on (job, instance) weave_problems{kind="slow_path"} == 0
          )
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} reaches {{ $value }} other nodes only by a slow path.'
          description: >-
            Run `weave status connections` on {{ $labels.instance }}. It says why the faster methods fail. A firewall may
            block UDP 6784 or 6785.
          runbook: docs/reference/metrics.md#weaveslowpath

      # The agent's warning tells a faulty path from an uplink that TCP fills, which loses packets too.
      - alert: WeavePacketLoss
        expr: >-
          max by (job, instance) (weave_peer_packet_loss_ratio{job="weave"})
          and on (job, instance) weave_problems{kind="packet_loss"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} loses up to {{ $value | humanizePercentage }} of its packets with other nodes.'
          description: Run `weave nodes` on {{ $labels.instance }}. It shows the loss on each path.
          runbook: docs/reference/metrics.md#weavepacketloss

      - alert: WeaveAddressesRunOut
        expr: sum by (job) (weave_ipam_free_ips{job="weave"}) / max by (job) (weave_max_ips{job="weave"}) < 0.1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Only {{ $value | humanizePercentage }} of the addresses for pods are free.
          description: Run `weave status ipam` on any node. It lists each peer's share, and peers that are gone.
          runbook: docs/reference/metrics.md#weaveaddressesrunout

      - alert: WeavePolicyErrors
        expr: increase(weavenpc_policy_enforcement_errors{job="weave"}[15m]) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} cannot apply the current network policies.'
          description: >-
            The kernel refuses the rules. The last ones stay in force, and pods that need new ones cannot start. Run
            `weave status` on {{ $labels.instance }}. A warning has the kernel's error.
          runbook: docs/reference/metrics.md#weavepolicyerrors

      - alert: WeavePoliciesOutdated
        expr: max by (job, instance) (weave_problem_causes{job="weave", cause=~"StalePolicies|PolicyAccess"}) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} does not see changes of network policies and pods.'
          description: Run `weave status` on {{ $labels.instance }}. A warning has the API server's error.
          runbook: docs/reference/metrics.md#weavepoliciesoutdated

      - alert: WeaveOtherNetwork
        expr: weave_problem_causes{job="weave", cause="OtherNetwork"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: New pods on {{ $labels.instance }} get another network than weave.
          description: Run `weave status` on {{ $labels.instance }}. A warning names that network's file.
          runbook: docs/reference/metrics.md#weaveothernetwork

      - alert: WeaveUpdateStalled
        expr: weave_problem_causes{job="weave", cause="StalledUpdate"} > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The new agent on {{ $labels.instance }} does not take over.
          description: The old agent still works. Run `kubectl describe pod` for the new one, and correct or undo the update.
          runbook: docs/reference/metrics.md#weaveupdatestalled

      - alert: WeaveSecretsDiffer
        expr: weave_other_secret_connections{job="weave"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} and {{ $value }} other nodes have different mesh secrets.'
          description: Run `weave status connections` on {{ $labels.instance }}. It names these nodes.
          runbook: docs/reference/metrics.md#weavesecretsdiffer

      - alert: WeaveRouteDown
        expr: count by (job, destination, from) (weave_route_up{job="weave"} == 0)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The route to {{ $labels.destination }} from {{ $labels.from }} does not work on {{ $value }} nodes.
          description: Its connections fail there. `weave check` names the nodes and the reasons.
          runbook: docs/reference/metrics.md#weaveroutedown

      - alert: WeaveExitNodeDown
        expr: count by (job, destination, from, exit) (weave_route_exit_ready{job="weave"} == 0)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} nodes cannot use {{ $labels.exit }} for the route to {{ $labels.destination }} from {{ $labels.from }}.'
          description: The route uses its other exit nodes, if it has any. `weave route list` has the reason.
          runbook: docs/reference/metrics.md#weaveexitnodedown

      - alert: WeaveRoutesNotApplied
        expr: count by (job, cause) (weave_problem_causes{job="weave", cause="StaleRoutes"} > 0)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Some nodes do not apply the current routes.
          description: Their containers may leave with an unexpected address. `weave status` says why.
          runbook: docs/reference/metrics.md#weaveroutesnotapplied
