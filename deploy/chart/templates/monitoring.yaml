{{- $name := include "weave.name" . }}
{{- if (.Values.metrics).enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-metrics
  namespace: kube-system
  labels:
    name: {{ $name }}
    app.kubernetes.io/component: metrics
spec:
  clusterIP: None
  selector:
    name: {{ $name }}
  # An agent that is not ready has metrics, too.
  publishNotReadyAddresses: true
  # The pods declare no port. On the host's network, it would keep a second agent's pod off the Node.
  ports:
    - name: metrics
      port: {{ include "weave.metricsPort" . }}
{{- end }}
{{- if (.Values.serviceMonitor).enabled }}
{{- if not (.Values.metrics).enabled }}
{{- fail "the ServiceMonitor cannot reach the agents: set metrics.enabled=true, too" }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Values.serviceMonitor.namespace | default "kube-system" | quote }}
  labels: {{- merge (dict) (.Values.serviceMonitor.labels | default dict) (dict "name" $name) | toYaml | nindent 4 }}
spec:
  namespaceSelector:
    matchNames: [kube-system]
  selector:
    matchLabels:
      name: {{ $name }}
      app.kubernetes.io/component: metrics
  endpoints:
    - port: metrics
      {{- with .Values.serviceMonitor.interval }}
      interval: {{ . }}
      {{- end }}
      # The alerts select this job, and name Nodes by `instance`.
      relabelings:
        - {action: replace, targetLabel: job, replacement: weave}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_node_name]}
{{- end }}
{{- if (.Values.prometheusRule).enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ .Values.prometheusRule.namespace | default "kube-system" | quote }}
  labels: {{- merge (dict) (.Values.prometheusRule.labels | default dict) (dict "name" $name) | toYaml | nindent 4 }}
spec: {{- .Files.Get "files/prometheus-alerts.yaml" | trim | nindent 2 }}
{{- end }}
{{- if (.Values.dashboard).enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  namespace: {{ .Values.dashboard.namespace | default "kube-system" | quote }}
  labels: {{- merge (dict) (.Values.dashboard.labels | default dict) (dict "name" $name "grafana_dashboard" "1") | toYaml | nindent 4 }}
data:
  weave.json: | {{- .Files.Get "files/grafana-dashboard.json" | trim | nindent 4 }}
{{- end }}
