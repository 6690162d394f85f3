{{/* The resources of a node. A default limit rises to a request above it, which Kubernetes would refuse. */}}
{{- define "highwater.resources" -}}
{{- $resources := .Values.resources | default dict | deepCopy }}
{{- range $kind, $default := dict "cpu" "2" "memory" "4Gi" }}
  {{- $request := get ($resources.requests | default dict) $kind }}
  {{- $limit := get ($resources.limits | default dict) $kind }}
  {{- if and $request $limit (gt (include "highwater.number" $request | float64) (include "highwater.number" $limit | float64)) }}
    {{- if not (deepEqual $limit $default) }}
      {{- fail (printf "resources.requests.%s is %v, so resources.limits.%s cannot be %v" $kind $request $kind $limit) }}
    {{- end }}
    {{- $_ := set $resources.limits $kind $request }}
  {{- end }}
{{- end }}
{{- toJson $resources }}
{{- end }}

{{/* The number that a quantity such as 500m or 8Gi stands for. */}}
{{- define "highwater.number" -}}
{{- $units := dict "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 0x400 "Mi" 0x100000 "Gi" 0x40000000 "Ti" 0x10000000000 "Pi" 0x4000000000000 }}
{{- $unit := regexFind "[a-zA-Z]*$" (toString .) }}
{{- toString . | trimSuffix $unit | float64 | mulf (get $units $unit | default 1) }}
{{- end }}
