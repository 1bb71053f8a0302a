{{- /* Removes the variables of `--set env.NAME=null`. Helm does that only for keys that the chart or the last release has. */}}
{{- define "weave.removeNullVariables" }}
  {{- range $name, $value := .Values.env }}
    {{- if kindIs "invalid" $value }}{{ $_ := unset $.Values.env $name }}{{ end }}
  {{- end }}
{{- end }}

{{- /* Prints "true" if the values switch encryption on, in any of the four ways. */}}
{{- define "weave.encrypts" }}
  {{- include "weave.removeNullVariables" . }}
  {{- $env := .Values.env | default dict }}
  {{- $switch := get $env "WEAVE_ENCRYPT" | toString | lower }}
  {{- $isOff := has $switch (list "" "0" "false" "f" "no" "n" "off") }}
  {{- if and .Values.encryption.enabled (hasKey $env "WEAVE_ENCRYPT") $isOff }}
    {{- fail "encryption.enabled switches encryption on, and env.WEAVE_ENCRYPT switches it off: remove one of them" }}
  {{- end }}
  {{- if or .Values.encryption.enabled .Values.encryption.passwordSecret $env.WEAVE_PASSWORD (not $isOff) }}true{{ end }}
{{- end }}

{{- /* Prints "true" if this is an upgrade of agents that encrypt. Helm renders the chart before it changes the cluster. */}}
{{- define "weave.encrypted" }}
  {{- $off := list "" "0" "false" "f" "no" "n" "off" }}
  {{- $encrypted := false }}
  {{- range .Release.IsUpgrade | ternary (list "weave-net" "weave-net2") list }}
    {{- $agents := lookup "apps/v1" "DaemonSet" "kube-system" . }}
    {{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $agents) $.Release.Name }}
      {{- range (first $agents.spec.template.spec.containers).env }}
        {{- if and (has .name (list "WEAVE_PASSWORD" "WEAVE_ENCRYPT")) (or .valueFrom (not (has (.value | default "" | lower) $off))) }}
          {{- $encrypted = true }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- if $encrypted }}true{{ end }}
{{- end }}

{{- /* Prints "true" if an old pod runs until its successor works. */}}
{{- define "weave.handsOver" }}
  {{- $env := .Values.env | default dict }}
  {{- $hasTunnels := or (int .Values.tcpPort) (pick $env "WEAVE_ENCRYPT" "WEAVE_NO_FASTDP" "WEAVE_TCP_PORT") (regexMatch "--(encrypt|methods|no-fastdp)" (toString $env.EXTRA_ARGS)) }}
  {{- $isNeeded := or $hasTunnels (include "weave.encrypts" .) (include "weave.encrypted" .) }}
  {{- $isPossible := semverCompare ">=1.22-0" .Capabilities.KubeVersion.Version }}
  {{- if kindIs "bool" .Values.handover | ternary .Values.handover (and $isNeeded $isPossible) }}true{{ end }}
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
