{{- include "highwater.prepare" . }}
{{- if and .Values.tls.enabled (.Values.tls.issuerRef).name }}
{{- $outside := .Values.outside }}
{{- $hosts := list }}
{{- if $outside.enabled }}
  {{- range until (int .Values.nodes) }}
    {{- $hosts = replace "{n}" (toString .) $outside.host | append $hosts | uniq }}
  {{- end }}
{{- end -}}
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "highwater.metadata" (list . "") }}
spec:
  secretName: {{ include "highwater.tlsSecret" . }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  commonName: {{ include "highwater.name" . }}
  privateKey: { algorithm: ECDSA, size: 256, encoding: PKCS8 }
  usages: [digital signature, server auth]
  dnsNames:
    - {{ include "highwater.bootstrapHost" . }}
    - "*.{{ include "highwater.podDomain" . }}"
    {{- if include "highwater.hasAllNames" . }}
    {{- $name := include "highwater.name" . }}
    {{- $domain := .Values.tls.clusterDomain | default "cluster.local" }}
    {{- /* Clients bootstrap from the Service or from pods. They refuse a wildcard that has only one label after it. */}}
    - {{ $name }}
    {{- range list $name (print "*." $name "-nodes") }}
    - "{{ . }}.{{ $.Release.Namespace }}"
    - "{{ . }}.{{ $.Release.Namespace }}.svc.{{ $domain }}"
    {{- end }}
    {{- range until (min .Values.nodes 3 | int) }}
    - {{ $name }}-{{ . }}.{{ $name }}-nodes
    {{- end }}
    {{- end }}
  {{- if and $hosts (regexMatch "^([0-9.]|[{]n[}])+$" $outside.host) }}
  ipAddresses:
  {{- end }}
    {{- range $hosts }}
    - {{ quote . }}
    {{- end }}
{{- end }}
