# Settings of the chart. Without changes, it creates the same objects as deploy/weave-daemonset.yaml.

# The pod CIDR of a new mesh. The default is the cluster's, or 10.32.0.0/12 if the cluster names none. It must not overlap the
# Service CIDR or any network that the nodes use. It cannot be changed later, and `helm upgrade` refuses that.
ipallocRange: ""

# Gives new pods an IPv6 address, too: auto, or a prefix such as fd12:3456:789a::/64. See docs/tasks/ipv6.md.
ipv6Prefix: ""

# Carries multicast and broadcast between pods. See docs/tasks/multicast.md.
multicast: false

# Keeps a log of who connects to whom, for `weave flows`. See docs/tasks/flow-log.md.
flowLog: true

# The network that the cluster leaves: weave-net or flannel, and =RANGE unless it has its usual range. See
# docs/start/migrating-from-weave-net.md.
migrateFrom: ""

# Keeps the names and ports with which weave has run next to Weave Net. Set it when you remove `migrateFrom: weave-net`.
secondNames: false

# Networks that see the addresses of pods, for example [192.168.0.0/16]. docs/reference/configuration.md explains --no-masquerade.
noMasquerade: []

# Sends the traffic of pods through other Nodes. Each route has `to` (a network, or default) and `via` (Nodes, the preferred one
# first), and may have `from` (namespaces) and `except` (networks). See docs/tasks/routes.md.
#   - {to: default, via: [edge-1, edge-2], from: [billing]}
# An upgrade removes all routes only if you write [].
routes:

# Who may route packets to pods from outside the cluster. By default nobody may. Services and host ports need no gateway.
# See docs/tasks/kubernetes/operate.md.
gateways:
  # The Nodes that admit all hosts in their network, for example [edge-1].
  nodes: []
  # The networks that all Nodes admit, for example [192.0.2.0/28] for a control plane that is not a Node and calls webhooks.
  clients: []

# A TCP port on which the agents accept nodes without UDP, such as 443. 0 opens none. See docs/tasks/nodes-anywhere.md.
tcpPort: 0

image:
  repository: weave-net
  # Default: the chart's appVersion.
  tag: ""
  # Pins the image: sha256:…. The tag is then ignored, even one with a digest, so each update needs a new digest.
  digest: ""
  pullPolicy: IfNotPresent
  # Secrets for a private registry: [{name: …}]
  pullSecrets: []

encryption:
  # Encrypts all packets of pods between nodes, and not only those across the internet. To undo that, also set
  # env.WEAVE_ENCRYPT to auto. See docs/tasks/encryption.md.
  enabled: false
  # Does the same in Weave Net's way: the name of a Secret in kube-system with any text in the key `weave-passwd`.
  passwordSecret: ""

# Set the API server's own address if its Service cannot be reached before pods have a network.
apiServer:
  host: ""
  port: 6443

# More settings of the agent by their variables, for example {WEAVE_MTU: "1400"}. docs/reference/configuration.md lists them.
env: {}

# The container runtime's folders on the nodes.
cni:
  binDir: /opt/cni/bin
  confDir: /etc/cni/net.d

# The SELinux label of the agents' pods. It has no effect on nodes without SELinux. `null` leaves it to the runtime.
seLinuxOptions:
  type: spc_t

# The Nodes that get an agent: those with Linux, except Fargate and virtual-kubelet, which run no DaemonSets.
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        - matchExpressions:
            - {key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate]}
            - {key: type, operator: NotIn, values: [virtual-kubelet]}
tolerations:
  - operator: Exists
# Labels that a Node also needs to get an agent. Pods on other Nodes get no network from weave.
nodeSelector: {}

# With a lower priority, a full Node may evict its agent.
priorityClassName: system-node-critical

# More labels and annotations of the agents' pods. The label `name` belongs to the chart.
podLabels: {}
podAnnotations: {}

# More volumes of the agents' pods, and where the container `weave` mounts them. Both are written as in a Pod.
extraVolumes: []
extraVolumeMounts: []

updateStrategy:
  # With OnDelete, a node gets a new version only when you delete its agent's pod, for example after you have drained it.
  type: RollingUpdate

# How many nodes get a new version at the same time. updateStrategy.rollingUpdate.maxUnavailable overrides it.
maxUnavailable: 10%

# Whether an old agent runs until its successor works, so that encrypted packets keep flowing. `auto` does that from Kubernetes 1.22.
# On a full Node, the second pod evicts one of a lower priority. See docs/tasks/kubernetes/upgrade.md.
handover: auto

resources:
  requests:
    # `auto` is 50m, and 300m with encryption: the agent then carries the packets, and a busy node gives it only its request.
    cpu: auto
    memory: 48Mi

metrics:
  # Serves the metrics on all addresses of the nodes, and creates a Service with the port `metrics`. That is 6782, or 6788 with
  # the second names, or the port of env.WEAVE_METRICS_ADDR. There is no authentication. See docs/reference/metrics.md.
  enabled: false

# Lets Prometheus read the metrics as the job `weave`. Needs metrics.enabled, and the Prometheus Operator's CRDs.
serviceMonitor:
  enabled: false
  namespace: kube-system
  # The labels by which your Prometheus selects the object, for example {release: kube-prometheus-stack}.
  labels: {}
  # Time between two scrapes, such as 30s. Default: that of Prometheus.
  interval: ""

# The alerts of files/prometheus-alerts.yaml. Needs the job `weave`, and the Prometheus Operator's CRDs.
prometheusRule:
  enabled: false
  namespace: kube-system
  labels: {}

# A ConfigMap with files/grafana-dashboard.json. Grafana's sidecar finds it by its label `grafana_dashboard: "1"`.
dashboard:
  enabled: false
  namespace: kube-system
  labels: {}
