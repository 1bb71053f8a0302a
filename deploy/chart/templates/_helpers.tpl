{{- /* Removes the variables of `--set env.NAME=null`. Helm does that only for keys that the chart or the last release has. */}}
{{- define "weave.removeNullVariables" }}
  {{- range $name, $value := .Values.env }}
    {{- if kindIs "invalid" $value }}{{ $_ := unset $.Values.env $name }}{{ end }}
  {{- end }}
{{- end }}

{{- /* Prints the variables of this release's present agents as JSON. Helm renders the chart before it changes the cluster. */}}
{{- define "weave.presentVariables" }}
  {{- $env := dict }}
  {{- range .Release.IsUpgrade | ternary (list "weave-net" "weave-net2") list }}
    {{- $agents := lookup "apps/v1" "DaemonSet" "kube-system" . }}
    {{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $agents) $.Release.Name }}
      {{- range (first $agents.spec.template.spec.containers).env }}
        {{- $_ := set $env .name (hasKey . "valueFrom" | ternary "secret" (.value | default "")) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- toJson $env }}
{{- end }}

{{- /* Prints what these variables say about encryption: "all", "less", or nothing. An option overrides the variable. */}}
{{- define "weave.encryption" }}
  {{- $option := regexFindAll `--encrypt(=\S*)?` (toString .EXTRA_ARGS) -1 | last | default "" }}
  {{- $switch := regexReplaceAll `^--encrypt=|['"]` $option "" | default (get . "WEAVE_ENCRYPT" | toString) | lower }}
  {{- if or .WEAVE_PASSWORD (not (has $switch (list "" "auto" "0" "false" "f" "no" "n" "off"))) }}all
  {{- else if $switch }}less
  {{- end }}
{{- end }}

{{- /* Prints "true" if the values switch encryption on for all packets. */}}
{{- define "weave.encrypts" }}
  {{- include "weave.removeNullVariables" . }}
  {{- $byVariables := include "weave.encryption" (.Values.env | default dict) }}
  {{- if and .Values.encryption.enabled (eq $byVariables "less") }}
    {{- fail "encryption.enabled switches encryption on, and env.WEAVE_ENCRYPT switches it off: remove one of them" }}
  {{- end }}
  {{- if or .Values.encryption.enabled .Values.encryption.passwordSecret (eq $byVariables "all") }}true{{ end }}
{{- end }}

{{- /* Refuses an upgrade that drops encryption or the routes without saying so. With --set or -f, Helm resets all other values. */}}
{{- define "weave.keepProtections" }}
  {{- $hasEncrypted := eq (include "weave.presentVariables" . | fromJson | include "weave.encryption") "all" }}
  {{- if and $hasEncrypted (not (include "weave.encrypts" .)) (not (include "weave.encryption" (.Values.env | default dict))) }}
    {{- fail (cat
      "the agents encrypt all packets, but the values of this upgrade do not."
      "To keep your values, add `--reset-then-reuse-values`, or set encryption.enabled=true."
      "To encrypt only across the internet, add `--set env.WEAVE_ENCRYPT=auto`") }}
  {{- end }}
  {{- if and .Release.IsUpgrade (not (kindIs "slice" .Values.routes)) }}
    {{- $routes := lookup "v1" "ConfigMap" "kube-system" "weave-net-routes" }}
    {{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $routes) .Release.Name }}
      {{- fail (cat
        "the release has routes, but the values of this upgrade have none."
        "To keep your values, add `--reset-then-reuse-values`. To remove all routes, add `--set-json routes=[]`") }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* Prints the variables that follow from the values, as JSON. Helm 4 refuses a name that appears twice, so `env` replaces the others. */}}
{{- define "weave.variables" }}
  {{- $env := dict }}
  {{- range $name, $value := dict
    "IPALLOC_RANGE" .Values.ipallocRange
    "KUBERNETES_SERVICE_HOST" .Values.apiServer.host
    "KUBERNETES_SERVICE_PORT" (and .Values.apiServer.host .Values.apiServer.port)
    "WEAVE_ENCRYPT" .Values.encryption.enabled
    "WEAVE_GATEWAY_CLIENTS" (join "," (.Values.gateways).clients)
    "WEAVE_GATEWAY_NODES" (join "," (.Values.gateways).nodes)
    "WEAVE_IPV6_PREFIX" .Values.ipv6Prefix
    "WEAVE_MIGRATE_FROM" .Values.migrateFrom
    "WEAVE_MULTICAST" .Values.multicast
    "WEAVE_NO_MASQUERADE" (join "," .Values.noMasquerade)
    "WEAVE_SECOND_NAMES" (eq (include "weave.name" .) "weave-net2")
    "WEAVE_TCP_PORT" .Values.tcpPort }}
    {{- if $value }}{{ $_ := set $env $name $value }}{{ end }}
  {{- end }}
  {{- /* In a file of values, Helm reads off as false. */}}
  {{- if kindIs "bool" .Values.ipv6Prefix }}{{ $_ := set $env "WEAVE_IPV6_PREFIX" "off" }}{{ end }}
  {{- if eq (toString .Values.flowLog) "false" }}{{ $_ := set $env "WEAVE_FLOW_LOG" false }}{{ end }}
  {{- if (.Values.metrics).enabled }}
    {{- /* An address of `kubectl set env` stays if it has the same port. Helm 4 would refuse to change it. */}}
    {{- $address := printf ":%s" (include "weave.metricsPort" .) }}
    {{- $present := get (include "weave.presentVariables" . | fromJson) "WEAVE_METRICS_ADDR" }}
    {{- $_ := set $env "WEAVE_METRICS_ADDR" (eq $present (print "0.0.0.0" $address) | ternary $present $address) }}
  {{- end }}
  {{- range $name, $value := .Values.env }}
    {{- /* The agent ignores an empty variable, which must not hide a value such as encryption.enabled. */}}
    {{- if or (toString $value) (not (hasKey $env $name)) }}{{ $_ := set $env $name $value }}{{ end }}
  {{- end }}
  {{- if .Values.encryption.passwordSecret }}{{ $_ := unset $env "WEAVE_PASSWORD" }}{{ end }}
  {{- toJson $env }}
{{- end }}

{{- /* Prints "true" if an old pod runs until its successor works. Any cluster may get a Node to which the agents carry the packets. */}}
{{- define "weave.handsOver" }}
  {{- $isPossible := semverCompare ">=1.22-0" .Capabilities.KubeVersion.Version }}
  {{- if kindIs "bool" .Values.handover | ternary .Values.handover $isPossible }}true{{ end }}
{{- end }}

{{- /* Prints the agent's resources, with a number in the place of `cpu: auto`. */}}
{{- define "weave.resources" }}
  {{- $resources := deepCopy (.Values.resources | default dict) }}
  {{- if eq (toString ($resources.requests).cpu) "auto" }}
    {{- $millicores := eq (include "weave.encrypts" .) "true" | ternary 300 50 }}
    {{- /* Kubernetes refuses a request above the limit. */}}
    {{- with ($resources.limits).cpu }}
      {{- $limit := toString . }}
      {{- $millicores = min $millicores (mulf (trimSuffix "m" $limit) (hasSuffix "m" $limit | ternary 1 1000)) }}
    {{- end }}
    {{- $_ := set $resources.requests "cpu" (printf "%dm" $millicores) }}
  {{- end }}
  {{- toYaml $resources }}
{{- end }}

{{- /* Prints the image of both containers. */}}
{{- define "weave.image" }}
  {{- $tag := .Values.image.tag | default .Chart.AppVersion }}
  {{- /* The default tag of a published chart has a digest, too. */}}
  {{- if .Values.image.digest }}
    {{- $tag = splitList "@" $tag | first }}
  {{- end }}
  {{- .Values.image.repository }}:{{ $tag }}{{ with .Values.image.digest }}@{{ . }}{{ end }}
{{- end }}

{{- /* Prints the range that these variables set, or nothing. An option overrides the variable. */}}
{{- define "weave.range" }}
  {{- $options := regexFindAll "--ipalloc-range[=\\s'\"]+[0-9./]+" (toString .EXTRA_ARGS) -1 }}
  {{- last $options | default .IPALLOC_RANGE | toString | regexFind "[0-9.]+/[0-9]+" }}
{{- end }}

{{- /*
Prints the range of the cluster, whose DaemonSet has the given name. Prints nothing before the first split, so that a range that
the agents refuse can be corrected. `helm template` cannot read the cluster, and prints nothing either.
*/}}
{{- define "weave.clusterRange" }}
  {{- $split := lookup "v1" "ConfigMap" "kube-system" "weave-net-universe" | dig "data" "universe" "{}" | fromJson }}
  {{- $agents := lookup "apps/v1" "DaemonSet" "kube-system" . }}
  {{- if $split.range }}
    {{- $split.range }}
  {{- else if and ($agents.status).updatedNumberScheduled (not ($agents.status).numberUnavailable) }}
    {{- /* The ConfigMap was deleted, but agents work with the DaemonSet's variables. */}}
    {{- $env := dict }}
    {{- range (first $agents.spec.template.spec.containers).env }}
      {{- $_ := set $env .name .value }}
    {{- end }}
    {{- include "weave.range" $env }}
  {{- end }}
{{- end }}

{{- /* Prints "true" if agents of the DaemonSet with the given name are ready, but the ConfigMap with their range is deleted. */}}
{{- define "weave.hasLostRange" }}
  {{- $agents := lookup "apps/v1" "DaemonSet" "kube-system" . }}
  {{- if and ($agents.status).numberReady (not (lookup "v1" "ConfigMap" "kube-system" "weave-net-universe")) }}true{{ end }}
{{- end }}

{{- /* Prints the name of the DaemonSet, which is also the label `name` of all objects. */}}
{{- define "weave.name" -}}
  weave-net{{ if or .Values.secondNames (hasPrefix "weave-net" .Values.migrateFrom) }}2{{ end }}
{{- end }}

{{- /* Prints the port at which Prometheus reaches the agents. */}}
{{- define "weave.metricsPort" }}
  {{- include "weave.removeNullVariables" . }}
  {{- $address := dig "WEAVE_METRICS_ADDR" ":6782" (.Values.env | default dict) | toString }}
  {{- $port := regexFind ":[0-9]+$" $address | trimPrefix ":" }}
  {{- if or (not $port) (regexMatch `^(http://)?(127\.|\[::1\])` $address) }}
    {{- fail "metrics.enabled opens the metrics to Prometheus, and env.WEAVE_METRICS_ADDR closes them: remove one of them" }}
  {{- end }}
  {{- /* With the second names, the agent replaces Weave Net's port. */}}
  {{- and (eq $port "6782") (eq (include "weave.name" .) "weave-net2") | ternary "6788" $port }}
{{- end }}
