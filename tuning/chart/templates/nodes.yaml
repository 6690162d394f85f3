{{- include "highwater.prepare" . }}
{{- $name := include "highwater.name" . }}
{{- $template := include "highwater.podTemplate" . }}
{{- $checksum := $template | fromYaml | toJson | sha256sum }}
{{- include "highwater.checkRollout" (list . $checksum) -}}
apiVersion: v1
kind: ConfigMap
{{ include "highwater.metadata" (list . "") }}
  # Later upgrades keep these. They are here because the StatefulSet is deleted to grow the volumes.
  annotations:
    highwater/spread-hosts: {{ include "highwater.spread" (list . "hosts") | quote }}
    highwater/spread-zones: {{ include "highwater.spread" (list . "zones") | quote }}
data:
  {{- range until (int .Values.nodes) }}
  {{ $name }}-{{ . }}.yaml: |
    {{- include "highwater.config" (list $ .) | nindent 4 }}
  {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "highwater.metadata" (list . "") }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { {{ include "highwater.selector" . }} }
---
apiVersion: apps/v1
kind: StatefulSet
{{ include "highwater.metadata" (list . "") }}
  annotations:
    checksum/pods: {{ quote $checksum }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.nodes }}
  # The seeds found the cluster together, so none of them is ready before all have started.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { {{ include "highwater.selector" . }} }
  template:
    {{- $template | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
