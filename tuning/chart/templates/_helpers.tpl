{{- define "highwater.name" -}}
{{ .Release.Name }}{{ if not (contains "highwater" .Release.Name) }}-highwater{{ end }}
{{- end }}

{{/* A StatefulSet's selector cannot change. This one lets a release take over the manifests of tuning/kubernetes. */}}
{{- define "highwater.selector" -}}
app.kubernetes.io/name: {{ include "highwater.name" . }}
{{- end }}

{{/* Takes a list of the root and a suffix for the name. It ends in the labels, so that the caller can add some. */}}
{{- define "highwater.metadata" -}}
{{- $root := first . -}}
metadata:
  name: {{ include "highwater.name" $root }}{{ last . }}
  namespace: {{ quote $root.Release.Namespace }}
  labels:
    {{ include "highwater.selector" $root }}
    app.kubernetes.io/instance: {{ quote $root.Release.Name }}
    app.kubernetes.io/managed-by: {{ $root.Release.Service }}
{{- end }}

{{- define "highwater.bootstrapHost" -}}
{{ include "highwater.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "highwater.podDomain" -}}
{{ include "highwater.name" . }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "highwater.protocol" -}}
{{ if .Values.logins.enabled }}SASL_SSL{{ else if .Values.tls.enabled }}SSL{{ else }}PLAINTEXT{{ end }}
{{- end }}

{{/* Takes a list of the root and a pod's number. */}}
{{- define "highwater.outsideAddress" -}}
{{- $n := last . }}
{{- with (first .).Values.outside -}}
{{ replace "{n}" (toString $n) .host }}:{{ eq .type "NodePort" | ternary (add .firstNodePort $n) .port }}
{{- end }}
{{- end }}

{{- define "highwater.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (print (include "highwater.name" .) "-tls") }}
{{- end }}

{{- define "highwater.loginsSecret" -}}
{{ .Values.logins.existingSecret | default (print (include "highwater.name" .) "-logins") }}
{{- end }}

{{/* The fields that all pods of the chart share. */}}
{{- define "highwater.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") (.Values.pod.nodeSelector | default dict) | toJson }}
{{- range $key, $value := pick .Values.pod "tolerations" "priorityClassName" "serviceAccountName" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields that all containers share. It ends in the security context, to which the caller adds a seccomp profile. */}}
{{- define "highwater.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* Takes a list of the root and a path in the chart. Helm itself reads a missing file as empty. */}}
{{- define "highwater.file" -}}
{{ (first .).Files.Get (last .) | trim | required (printf "this copy of the chart lacks %s" (last .)) }}
{{- end }}
