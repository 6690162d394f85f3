{{- include "highwater.prepare" . -}}
# Gives each node a name. Nodes must find each other before they are ready.
apiVersion: v1
kind: Service
{{ include "highwater.metadata" (list . "-nodes") }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { {{ include "highwater.selector" . }} }
  ports:
    - { name: cluster, port: 9093 }
    - { name: admin, port: 9094 }
---
# The bootstrap address for clients.
apiVersion: v1
kind: Service
{{ include "highwater.metadata" (list . "") }}
spec:
  selector: { {{ include "highwater.selector" . }} }
  ports:
    - { name: kafka, port: 9092 }
{{- $outside := .Values.outside }}
{{- if $outside.enabled }}
{{- range $n := until (int .Values.nodes) }}
---
apiVersion: v1
kind: Service
{{ include "highwater.metadata" (list $ (printf "-outside-%d" $n)) }}
  annotations: {{ toJson $outside.annotations | replace "{n}" (toString $n) }}
spec:
  type: {{ $outside.type }}
  # A terminating pod still leads partitions while preStop waits.
  publishNotReadyAddresses: true
  {{- with $outside.sourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector:
    statefulset.kubernetes.io/pod-name: {{ include "highwater.name" $ }}-{{ $n }}
  ports:
    - name: outside
      port: {{ $outside.port }}
      targetPort: outside
      {{- if eq $outside.type "NodePort" }}
      nodePort: {{ add $outside.firstNodePort $n }}
      {{- end }}
{{- end }}
{{- end }}
