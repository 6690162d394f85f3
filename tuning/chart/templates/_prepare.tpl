{{/*
Every template includes this first. It fills in sections that hold only comments, which Helm drops, and sets .Found to
what Kubernetes has of an earlier install. `helm template` sees nothing there, so it cannot tell a first install.
*/}}
{{- define "highwater.prepare" -}}
{{- if not .Found }}
  {{- range list "nodeIds" "spread" "zones" "clusterSecret" "tls" "logins" "outside" "mirror" "monitoring" "ioUring" "config" }}
    {{- $_ := get $.Values . | default dict | set $.Values . }}
  {{- end }}
  {{- range list "image" "pod" }}
    {{- if not (get $.Values .) }}
      {{- fail (printf "`%s:` has no keys, which erases the chart's defaults for it: give it a key, or delete the line" .) }}
    {{- end }}
  {{- end }}

  {{- $name := include "highwater.name" . }}
  {{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- $map := lookup "v1" "ConfigMap" .Release.Namespace $name }}
  {{- $isFirst := false }}
  {{- if and .Release.IsInstall (not $set) (not $map) }}
    {{- /* Volumes outlive a release. A list has `items`, even if there are none, unless Helm cannot look. */}}
    {{- $claims := lookup "v1" "PersistentVolumeClaim" .Release.Namespace "" }}
    {{- $isFirst = hasKey $claims "items" }}
    {{- range $claims.items }}
      {{- $isFirst = and $isFirst (not (regexMatch (printf "^data-%s-[0-9]+$" $name) .metadata.name)) }}
    {{- end }}
  {{- end }}
  {{- $files := $map.data | default dict }}
  {{- $found := dict "isFirst" $isFirst "set" $set "nodes" (len $files) "annotations" (dig "metadata" "annotations" dict $map) }}
  {{- $_ := get $files (print $name "-0.yaml") | fromYaml | set $found "config" }}
  {{- $_ := set . "Found" $found }}
{{- end }}
{{- end }}

{{/* How many hosts or zones the pods need. Takes a list of the root and "hosts" or "zones". */}}
{{- define "highwater.spread" -}}
{{- $root := first . }}
{{- $wanted := get $root.Values.spread (last .) | default "auto" | toString }}
{{- if ne $wanted "auto" }}
  {{- $wanted }}
{{- else if and $root.Found.isFirst (or (eq (last .) "hosts") $root.Values.zones.enabled) }}
  {{- min $root.Values.nodes 3 }}
{{- else }}
  {{- /* Pods that share a host may have volumes that tie them to it. */}}
  {{- get $root.Found.annotations (print "highwater/spread-" (last .)) | default 1 }}
{{- end }}
{{- end }}

{{/* OpenShift admits only an fsGroup from the namespace's own range, and assigns one if the pod has none. */}}
{{- define "highwater.securityContext" -}}
{{- $context := .Values.pod.securityContext | default dict }}
{{- $isDefault := and (eq (int $context.fsGroup) 10001) (not (hasKey $context "runAsUser")) }}
{{- $group := dig "spec" "template" "spec" "securityContext" "fsGroup" 0 .Found.set | int }}
{{- $isAdmitted := and (eq $group 10001) (dig "status" "replicas" 0 .Found.set) }}
{{- if and (.Capabilities.APIVersions.Has "security.openshift.io/v1") $isDefault (not $isAdmitted) }}
  {{- $context = omit $context "fsGroup" }}
{{- end }}
{{- toJson $context }}
{{- end }}

{{/* Secrets belong to root, so without an fsGroup a node can read them only as "others". */}}
{{- define "highwater.secretMode" -}}
{{ hasKey (include "highwater.securityContext" . | fromJson) "fsGroup" | ternary "0440" "0444" }}
{{- end }}

{{/* Not empty if the Certificate names the Services in every way. An issuer that signs today may refuse further names. */}}
{{- define "highwater.hasAllNames" -}}
{{- $wanted := dig "allNames" "auto" .Values.tls | toString }}
{{- if eq $wanted "auto" }}
  {{- $name := include "highwater.name" . }}
  {{- $asked := lookup "cert-manager.io/v1" "Certificate" .Release.Namespace $name }}
  {{- if or (not $asked) (has $name (dig "spec" "dnsNames" list $asked)) }}true{{ end }}
{{- else if eq $wanted "true" }}true{{ end }}
{{- end }}
