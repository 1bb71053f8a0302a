{{- /* Prints "true" if the values switch encryption on, in any of the four ways. */}}
{{- define "weave.encrypts" }}
  {{- $env := .Values.env | default dict }}
  {{- $switch := get $env "WEAVE_ENCRYPT" | toString | lower }}
  {{- $isOff := has $switch (list "" "0" "false" "f" "no" "n" "off") }}
  {{- if and .Values.encryption.enabled (hasKey $env "WEAVE_ENCRYPT") $isOff }}
    {{- fail "encryption.enabled switches encryption on, and env.WEAVE_ENCRYPT switches it off: remove one of them" }}
  {{- end }}
  {{- if or .Values.encryption.enabled .Values.encryption.passwordSecret $env.WEAVE_PASSWORD (not $isOff) }}true{{ end }}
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
  {{- if and .Values.image.digest (contains "@" $tag) }}
    {{- fail "image.tag and image.digest both have a digest: remove one of them" }}
  {{- end }}
  {{- .Values.image.repository }}:{{ $tag }}{{ with .Values.image.digest }}@{{ . }}{{ end }}
{{- end }}
