{{/* The configuration file of one node. Takes a list of the root and the pod's number. */}}
{{- define "highwater.config" -}}
{{- $root := first . }}
{{- $own := include "highwater.ownConfig" . | fromYaml }}
{{- $given := deepCopy $root.Values.config }}
{{- include "highwater.keepErased" (list $root $own $given) }}
{{- include "highwater.dropEmptySections" (list $own $given) }}
{{- $config := mergeOverwrite $own $given }}
{{- if $root.Values.logins.enabled }}
{{- /* The preStop hook logs in as admin, whichever other superusers there are. */}}
{{- $_ := append ($config.security.superusers | default list) "admin" | uniq | set $config.security "superusers" }}
{{- end }}
{{- toYaml $config }}
{{- end }}

{{/*
A section that holds only comments is null, and would erase the chart's own. A key that is null stays: it means `none`.
Takes a list of the chart's configuration and the user's, and changes the second.
*/}}
{{- define "highwater.dropEmptySections" -}}
{{- $given := last . }}
{{- range $key, $own := first . }}
  {{- $section := index $given $key }}
  {{- if and (kindIs "map" $own) (kindIs "map" $section) }}
    {{- include "highwater.dropEmptySections" (list $own $section) }}
  {{- else if and (kindIs "map" $own) (kindIs "invalid" $section) }}
    {{- $_ := unset $given $key }}
  {{- end }}
{{- end }}
{{- end }}

{{/*
Chart 0.1.4 let an empty section erase its own, and nodes may depend on that. Takes a list of the root, the chart's
configuration and the user's, and takes out of the chart's what would stop such nodes.
*/}}
{{- define "highwater.keepErased" -}}
{{- $root := first . }}
{{- $own := index . 1 }}
{{- $given := last . }}
{{- $running := $root.Found.config }}
{{- $hasEmptyAcl := and $own.security.acl (kindIs "invalid" (dig "acl" "" ($given.security | default dict))) }}
{{- if $running }}
  {{- /* Each node is a cluster of its own, or has its data in the default folder, whatever the values say by now. */}}
  {{- if not ($running.cluster).mode }}{{ $_ := unset $own "cluster" }}{{ end }}
  {{- if not ($running.storage).data_dir }}{{ $_ := unset $own "storage" }}{{ end }}
  {{- if and $hasEmptyAcl (kindIs "invalid" (dig "acl" "" ($running.security | default dict))) }}
    {{- $_ := unset $own.security "acl" }}
  {{- end }}
{{- else if not $root.Found.isFirst }}
  {{- $hasEmpty := dict "security.acl" $hasEmptyAcl }}
  {{- range list "cluster" "storage" }}{{ $_ := dig . "" $given | kindIs "invalid" | set $hasEmpty . }}{{ end }}
  {{- range $section, $isEmpty := $hasEmpty }}
    {{- if $isEmpty }}
      {{- fail (printf "config.%s has no keys, and the chart cannot see whether nodes have run with that. If none have, delete the line. If some have, it erased the chart's own section: see \"Empty sections\" in docs/kubernetes.md" $section) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* The listeners would outrank a client address that the user has put in their place. */}}
{{- if or ($given.cluster).client_addr (contains "HIGHWATER_CLUSTER_CLIENT_ADDR" (toJson $root.Values.pod.env)) }}
  {{- if or (kindIs "invalid" (dig "kafka" "" $given)) (kindIs "invalid" (dig "listeners" "" ($given.kafka | default dict))) }}
    {{- $_ := unset $own "kafka" }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "highwater.ownConfig" -}}
{{- $root := first . }}
{{- $n := last . }}
{{- $values := $root.Values }}
{{- $name := include "highwater.name" $root }}
{{- $domain := include "highwater.podDomain" $root }}
{{- $host := printf "%s-%d.%s" $name $n $domain }}
{{- $protocol := include "highwater.protocol" $root }}
{{- $seeds := min $values.nodes 3 | int }}
cluster:
  mode: cluster
  node_id: {{ dig (toString $n) $n $values.nodeIds | int }}
  cluster_addr: 0.0.0.0:9093
  cluster_addr_advertised: {{ $host }}:9093
  seeds:
    {{- range until $seeds }}
    - {{ $name }}-{{ . }}.{{ $domain }}:9093
    {{- end }}
  topic_defaults:
    replication_factor: {{ $seeds }}
    min_insync_replicas: {{ eq $seeds 3 | ternary 2 1 }}
kafka:
  listeners:
    {{ $protocol }}: { addr: "0.0.0.0:9092", advertised: "{{ $host }}:9092", protocol: {{ $protocol }} }
    {{- if $values.outside.enabled }}
    OUTSIDE: { addr: "0.0.0.0:9095", advertised: "{{ include "highwater.outsideAddress" . }}", protocol: {{ $protocol }} }
    {{- end }}
security:
  cluster_secret_file: /etc/highwater-secret/secret
  {{- if $values.tls.enabled }}
  tls: { cert_file: /etc/highwater-tls/tls.crt, key_file: /etc/highwater-tls/tls.key }
  {{- end }}
  {{- if $values.logins.enabled }}
  first_user_file: /etc/highwater-logins/first-user
  acl: { enabled: true }
  {{- end }}
storage:
  data_dir: /var/lib/highwater/data
admin:
  addr: 0.0.0.0:9094
  {{- if $values.logins.enabled }}
  access: login
  metrics_user: prometheus
  {{- else if $values.tls.enabled }}
  # With TLS, `auto` asks for a login, which nobody has.
  access: open
  {{- end }}
{{- if $values.mirror.existingSecret }}
mirror:
  sources_dir: /etc/highwater-sources
{{- end }}
log:
  format: json
{{- end }}
