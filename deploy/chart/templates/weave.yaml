{{- /* With --reuse-values, the values that an older chart lacks have no default. `(.Values.a).b` accepts a missing `a`. */ -}}
{{- include "weave.removeNullVariables" . -}}
{{- $name := include "weave.name" . -}}
{{- $second := eq $name "weave-net2" -}}
{{- if and (eq .Values.migrateFrom "weave-net") (eq (.Values.ipallocRange | default "10.32.0.0/12") "10.32.0.0/12") -}}
{{- fail "Weave Net has the range 10.32.0.0/12: set ipallocRange to another one, such as 10.48.0.0/12" -}}
{{- end -}}
{{- include "weave.keepProtections" . -}}
{{- if .Release.IsUpgrade -}}
{{- $old := include "weave.clusterRange" $name -}}
{{- $new := include "weave.range" (merge (dict) (.Values.env | default dict) (dict "IPALLOC_RANGE" .Values.ipallocRange)) -}}
{{- if and (not $old) $new (include "weave.hasLostRange" $name) -}}
{{- fail (cat
  "the ConfigMap weave-net-universe is missing, so the chart cannot check the pod CIDR."
  "Run `kubectl -n kube-system create configmap weave-net-universe`, wait until the agents have filled it, and upgrade again") -}}
{{- end -}}
{{- if and $old $new (ne $old $new) -}}
{{- fail (cat
  (printf "this upgrade would change the range of pods from %s to %s, and no agent could start." $old $new)
  (printf "Set ipallocRange=%s." $old)
  "For another range, remove weave first: docs/start/kubernetes.md#remove-everything") -}}
{{- end -}}
{{- end -}}
{{- if hasKey (.Values.podLabels | default dict) "name" -}}
{{- fail "the DaemonSet finds its pods by the label `name`: remove podLabels.name" -}}
{{- end -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: kube-system
  labels:
    name: {{ $name }}
---
# The cluster secret. The first agent writes it. If you apply this file again, the data stays.
apiVersion: v1
kind: Secret
metadata:
  name: weave-net-secret
  namespace: kube-system
  labels:
    name: {{ $name }}
type: Opaque
---
# The first split of the range. The first agent writes it, and then it cannot be changed.
apiVersion: v1
kind: ConfigMap
metadata:
  name: weave-net-universe
  namespace: kube-system
  labels:
    name: {{ $name }}
---
# The machines outside the cluster and their addresses. The agents write it. See docs/tasks/outside-machines.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: weave-net-outside
  namespace: kube-system
  labels:
    name: {{ $name }}
{{- with .Values.routes }}
---
# The routes through other Nodes. The agents apply a change without restarting.
apiVersion: v1
kind: ConfigMap
metadata:
  name: weave-net-routes
  namespace: kube-system
  labels:
    name: {{ $name }}
  annotations:
    # Under Argo CD, the chart cannot refuse values that lack the routes. Delete this object to remove them all.
    argocd.argoproj.io/sync-options: Prune=false
data:
  routes.yaml: |
    {{- toYaml . | nindent 4 }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels:
    name: {{ $name }}
rules:
  # Each Node is a peer.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list, watch]
  # To write annotations with the Node's peer, and the conditions NetworkUnavailable and WeaveReady. The policy at the end
  # limits this to the agent's own Node.
  - apiGroups: [""]
    resources: [nodes/status]
    verbs: [patch]
  # To report problems of a Node. The policy at the end limits this to the namespace `default`, which has the Events of Nodes.
  # A Role cannot do that, because kustomize would move it to the agents' namespace.
  # The agents list the Events of a pod that does not start, which show where the runtime looks for CNI plugins.
  - apiGroups: [""]
    resources: [events]
    verbs: [create, list]
  # To find Services by name for `weave trace`, and to check that the API server's address is not in the range of pods.
  # Policies with domain names need the address of the cluster's DNS server.
  - apiGroups: [""]
    resources: [services]
    verbs: [get]
  # To check that pods and Services do not share addresses.
  - apiGroups: [networking.k8s.io]
    resources: [servicecidrs]
    verbs: [list]
  # To find the cluster's pod CIDR in kube-system. As with Events, kustomize would move a Role away from there.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [kube-proxy, kubeadm-config]
    verbs: [get]
  # To enforce network policies: the policies, and the objects that they select.
  - apiGroups: [""]
    resources: [pods, namespaces]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [list, watch]
  - apiGroups: [policy.networking.k8s.io]
    resources: [clusternetworkpolicies]
    verbs: [list, watch]
  # The agents do not enforce these kinds, and warn if such an object exists.
  - apiGroups: [policy.networking.k8s.io]
    resources: [adminnetworkpolicies, baselineadminnetworkpolicies]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  labels:
    name: {{ $name }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: kube-system
  labels:
    name: {{ $name }}
rules:
  # The three objects above, by name. There is no `create`, because an account that can create Secrets here can become any node.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [weave-net-secret]
    verbs: [get, list, watch, patch]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [weave-net-universe, weave-net-outside]
    verbs: [get, list, watch, patch]
  # The routes through other Nodes, if you create this ConfigMap: see docs/tasks/routes.md. The agents cannot write it.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [weave-net-routes]
    verbs: [list, watch]
  # To warn of an update strategy that would stop encrypted packets, and to stop a rollout that fails.
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [{{ $name }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: kube-system
  labels:
    name: {{ $name }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: kube-system
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  namespace: kube-system
  labels:
    name: {{ $name }}
spec:
  selector:
    matchLabels:
      name: {{ $name }}
  updateStrategy:
    {{- if eq (toString (.Values.updateStrategy).type) "OnDelete" }}
    type: OnDelete
    {{- else }}
    type: RollingUpdate
    rollingUpdate:
      {{- $limit := ((.Values.updateStrategy).rollingUpdate).maxUnavailable | default .Values.maxUnavailable }}
      {{- if include "weave.handsOver" . }}
      # An agent runs until its successor works, because it carries the encrypted packets.
      maxUnavailable: 0
      maxSurge: {{ $limit }}
      {{- else }}
      maxUnavailable: {{ $limit }}
      {{- end }}
    {{- end }}
  template:
    metadata:
      labels:
        name: {{ $name }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: {{ .Values.priorityClassName | default "system-node-critical" }}
      # Pods keep their network while the agent is stopped, so it can stop at once.
      terminationGracePeriodSeconds: 10
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      # On some Nodes no agent can start. Its pod there would count as unavailable, and hold up each update.
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      nodeSelector: {{- merge (dict "kubernetes.io/os" "linux") (.Values.nodeSelector | default dict) | toYaml | nindent 8 }}
      securityContext:
        seccompProfile:
          type: RuntimeDefault
        {{- with .Values.seLinuxOptions }}
        # With SELinux, the type of other containers may not write to the node's folders.
        seLinuxOptions: {{- toYaml . | nindent 10 }}
        {{- end }}
      initContainers:
        - name: weave-init
          image: {{ include "weave.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # The agent writes the network's configuration later, as soon as pods can be attached.
          args: [setup-cni, --no-network{{ if $second }}, --second-names{{ end }}]
          # `kubectl describe pod` shows why it has failed, for example on a node of Weave Net.
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests:
              cpu: 10m
              memory: 16Mi
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
              # The CNI folders can belong to another user than root.
              add: [DAC_OVERRIDE]
          volumeMounts:
            - name: cni-bin
              mountPath: /opt/cni/bin
            - name: cni-conf
              mountPath: /etc/cni/net.d
      containers:
        - name: weave
          image: {{ include "weave.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [launch, --kubernetes]
          # `kubectl describe pod` shows why the agent cannot start.
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            {{- $env := include "weave.variables" . | fromJson }}
            {{- if not (hasKey $env "NODE_NAME") }}
            - name: NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            {{- end }}
            # The pod CIDR of a new mesh. The default is the cluster's, or 10.32.0.0/12 if the cluster names none.
            # - name: IPALLOC_RANGE
            #   value: 10.32.0.0/12
            # Encrypts all packets of pods, and not only those across the internet. The agent then needs `cpu: 300m` below.
            # See docs/tasks/encryption.md.
            # - name: WEAVE_ENCRYPT
            #   value: "true"
            # The networks that may route packets to pods, such as a control plane that is not a Node.
            # See docs/tasks/kubernetes/operate.md.
            # - name: WEAVE_GATEWAY_CLIENTS
            #   value: 192.0.2.0/28
            # Gives new pods an IPv6 address, too: auto, or a prefix such as fd12:3456:789a::/64. See docs/tasks/ipv6.md.
            # - name: WEAVE_IPV6_PREFIX
            #   value: auto
            # Carries multicast and broadcast between pods. See docs/tasks/multicast.md.
            # - name: WEAVE_MULTICAST
            #   value: "true"
            # Switches off the log of who connects to whom. See docs/tasks/flow-log.md.
            # - name: WEAVE_FLOW_LOG
            #   value: "false"
            - {name: INSTALLED_BY_HELM, value: "true"} # The agent's advice then names values of the chart.
            # Lets this agent replace that of an older pod on the same Node.
            - name: WEAVE_HANDOVER
              value: {{ dig "WEAVE_HANDOVER" true $env | quote }}
            # Where /proc/sys of the host is mounted. The container's own is read-only.
            - name: WEAVE_PROC_SYS
              value: {{ dig "WEAVE_PROC_SYS" "/host/proc/sys" $env }}
            # Set these if the API server's Service cannot be reached before pods have a network:
            # - name: KUBERNETES_SERVICE_HOST
            #   value: 192.0.2.10
            # - name: KUBERNETES_SERVICE_PORT
            #   value: "6443"
            {{- with .Values.encryption.passwordSecret }}
            - name: WEAVE_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: {{ . }}
                  key: weave-passwd
            {{- end }}
            {{- range $name, $value := omit $env "INSTALLED_BY_HELM" "WEAVE_HANDOVER" "WEAVE_PROC_SYS" }}
            - name: {{ $name }}
              {{- /* Helm reads numbers of a file as floats, and would print 2592000 as 2.592e+06. */}}
              value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
            {{- end }}
          resources: {{- include "weave.resources" . | nindent 12 }}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
              # NET_ADMIN configures the node's network. NET_RAW sends probes between nodes, and through other firewalls.
              # DAC_OVERRIDE writes the network's configuration into a folder of another user.
              # BPF loads the flow cache, and the gates that keep pods closed during a reload of the firewall.
              add: [NET_ADMIN, NET_RAW, DAC_OVERRIDE, BPF{{ if int .Values.tcpPort }}, NET_BIND_SERVICE{{ end }}]
          # This probe is a command, because an older pod's agent would answer on the node's port. An agent may wait for others
          # without a limit. `kubectl describe pod` says what it waits for.
          startupProbe:
            exec:
              command: [weave, prime, --timeout=10]
            periodSeconds: 1
            timeoutSeconds: 15
            failureThreshold: 1000000
          livenessProbe:
            httpGet:
              host: 127.0.0.1
              path: /healthz
              port: {{ $second | ternary 6786 6784 }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              host: 127.0.0.1
              path: /readyz
              port: {{ $second | ternary 6786 6784 }}
            periodSeconds: 3
            timeoutSeconds: 3
            # An agent that fails in its first seconds stops a rollout. With minReadySeconds, one with maxSurge could hang.
            successThreshold: 3
            # A successor on trial answers this probe for up to 30 s. Kubernetes would delete an old pod that is not ready.
            failureThreshold: 15
          volumeMounts:
            - name: state
              mountPath: /var/lib/weave
            - name: run
              mountPath: /run/weave
            - name: cni-bin
              mountPath: /opt/cni/bin
              {{- /* `weave reset --weave-net` removes the old plugins. */}}
              readOnly: {{ not (hasPrefix "weave-net" .Values.migrateFrom) }}
            - name: cni-conf
              mountPath: /etc/cni/net.d
            - name: proc-sys-net
              mountPath: /host/proc/sys/net
            - name: dev-net
              mountPath: /dev/net
            - name: xtables-lock
              mountPath: /run/xtables.lock
            - name: machine-id
              mountPath: /etc/machine-id
              readOnly: true
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: state
          hostPath:
            path: /var/lib/weave
            type: DirectoryOrCreate
        - name: run
          hostPath:
            path: /run/weave
            type: DirectoryOrCreate
        - name: cni-bin
          hostPath:
            path: {{ .Values.cni.binDir }}
            type: DirectoryOrCreate
        - name: cni-conf
          hostPath:
            path: {{ .Values.cni.confDir }}
            type: DirectoryOrCreate
        - name: proc-sys-net
          hostPath:
            path: /proc/sys/net
            type: Directory
        # Contains the device tun, which encrypted tunnels need. Without it, only fastdp works.
        - name: dev-net
          hostPath:
            path: /dev/net
        - name: xtables-lock
          hostPath:
            path: /run/xtables.lock
            type: FileOrCreate
        - name: machine-id
          hostPath:
            path: /etc/machine-id
            type: FileOrCreate
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}
---
# Limits the permissions above: an agent can change only its own Node, and can fill the Secret and the first split only while
# they are empty. It can create Events only in `default`. The policy applies only to accounts with the agents' name.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels:
    name: {{ $name }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [nodes/status, secrets, configmaps]
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE]
        resources: [events]
  matchConditions:
    # kustomize can move the account to another namespace, and does not change this expression.
    - name: is-an-agent
      expression: request.userInfo.username.matches('^system:serviceaccount:[^:]+:{{ $name }}$')
    - name: is-no-event-in-default
      expression: request.resource.resource != 'events' || request.namespace != 'default'
  variables:
    # The Node of the pod that the token was issued for.
    - name: node
      expression: >-
        request.userInfo.?extra['authentication.kubernetes.io/node-name'].orValue([''])[0]
  validations:
    - expression: request.resource.resource != 'events'
      message: an agent of weave may create Events only in the namespace default
    - expression: request.resource.resource != 'nodes' || request.name == variables.node
      messageExpression: >-
        "an agent of weave may change its own Node only, and this token is of "
        + (variables.node == '' ? 'no Node' : 'Node ' + variables.node)
    # With a label, a node could attract pods that belong on other nodes. Its kubelet cannot set such labels either. The
    # garbage collector deletes an object whose owner does not exist. An object with a finalizer cannot be deleted.
    - expression: >-
        object.metadata.?labels == oldObject.metadata.?labels
        && object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences
        && object.metadata.?finalizers == oldObject.metadata.?finalizers
      message: an agent of weave may change neither labels nor owners nor finalizers
    # `kubectl apply` deletes the fields that its annotation lists and the manifest lacks.
    - expression: >-
        request.resource.resource == 'nodes'
        || object.metadata.?annotations == oldObject.metadata.?annotations
      message: an agent of weave may not change the annotations of this object
    - expression: >-
        request.resource.resource == 'nodes' || !has(oldObject.data) || request.name == 'weave-net-outside'
        || (object.?data == oldObject.?data && object.?immutable == oldObject.?immutable)
      message: an agent of weave fills this object only while it is empty
    - expression: request.name != 'weave-net-outside' || !has(object.immutable)
      message: an agent of weave may not make this object immutable
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels:
    name: {{ $name }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
