{{- include "highwater.prepare" . }}
{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
{{ include "highwater.metadata" (list . "") }}
    {{- with $monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: { {{ include "highwater.selector" . }} }
  podMetricsEndpoints:
    - port: admin
      path: /metrics
      {{- if .Values.logins.enabled }}
      scheme: https
      tlsConfig:
        serverName: {{ include "highwater.bootstrapHost" . }}
        ca: { secret: { name: {{ include "highwater.tlsSecret" . }}, key: ca.crt } }
      basicAuth:
        username: { name: {{ include "highwater.loginsSecret" . }}, key: metrics-user }
        password: { name: {{ include "highwater.loginsSecret" . }}, key: metrics-password }
      {{- end }}
{{- end }}
{{- if $monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "highwater.metadata" (list . "") }}
    {{- with $monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- include "highwater.file" (list . "monitoring/alerts.yaml") | nindent 2 }}
{{- end }}
{{- if $monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
{{ include "highwater.metadata" (list . "-dashboard") }}
    {{- merge dict ($monitoring.labels | default dict) (dict "grafana_dashboard" "1") | toYaml | nindent 4 }}
data:
  highwater.json: |
    {{- include "highwater.file" (list . "monitoring/dashboard.json") | nindent 4 }}
{{- end }}
