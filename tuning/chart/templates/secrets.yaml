{{- include "highwater.prepare" . }}
{{- /* What a Secret already holds wins over what is generated here. Like the volumes, the Secrets outlive the release. */}}
{{- $name := include "highwater.name" . }}
{{- $secrets := dict }}
{{- if not .Values.clusterSecret.existingSecret }}
  {{- $_ := dict "secret" (randAlphaNum 44) | set $secrets "" }}
{{- end }}
{{- if and .Values.logins.enabled (not .Values.logins.existingSecret) }}
  {{- $password := randAlphaNum 32 }}
  {{- $admin := dict "admin-password" $password "first-user" (print "admin:" $password) }}
  {{- $metrics := dict "metrics-user" "prometheus" "metrics-password" (randAlphaNum 32) }}
  {{- $_ := merge $admin $metrics | set $secrets "-logins" }}
{{- end }}
{{- range $suffix, $generated := $secrets }}
{{- $stored := (lookup "v1" "Secret" $.Release.Namespace (print $name $suffix)).data | default dict }}
---
apiVersion: v1
kind: Secret
{{ include "highwater.metadata" (list $ $suffix) }}
  annotations: { helm.sh/resource-policy: keep }
data:
  {{- range $key, $value := $generated }}
  {{ $key }}: {{ get $stored $key | default (b64enc $value) | quote }}
  {{- end }}
{{- end }}
