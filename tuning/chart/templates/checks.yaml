{{- include "highwater.prepare" . }}
{{- /* Rules that span several values. values.schema.json checks each value alone. */}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,49}$" (include "highwater.name" .)) }}
  {{- fail "the release's name must fit the names of Services: begin with a letter, and use up to 40 characters and no dots" }}
{{- end }}
{{- if and .Values.zones.enabled (semverCompare "<1.35.0-0" .Capabilities.KubeVersion.Version) }}
  {{- fail "zones.enabled needs Kubernetes 1.35, which tells a pod its zone; `helm template` takes --kube-version" }}
{{- end }}
{{- with .Values }}
  {{- $_ := required "set image.repository to where you pushed the image of tuning/Containerfile" .image.repository }}
  {{- $ids := list }}
  {{- range until (int .nodes) }}
    {{- $ids = dig (toString .) . $.Values.nodeIds | int | append $ids }}
  {{- end }}
  {{- if ne (len $ids) (len (uniq $ids)) }}
    {{- fail "nodeIds gives two pods the same id" }}
  {{- end }}
  {{- if and .tls.enabled (eq (empty .tls.existingSecret) (empty (.tls.issuerRef).name)) }}
    {{- fail "tls.enabled needs one source for the certificate: tls.existingSecret or tls.issuerRef.name" }}
  {{- end }}
  {{- if and (not .zones.enabled) (gt (int .spread.zones) 1) }}
    {{- fail "spread.zones needs zones.enabled" }}
  {{- end }}
  {{- if and .logins.enabled (not .tls.enabled) }}
    {{- fail "logins.enabled needs tls.enabled, because the admin port takes passwords only over TLS" }}
  {{- end }}
  {{- if not (kindIs "slice" (dig "superusers" list (.config.security | default dict))) }}
    {{- fail "config.security.superusers must be a list" }}
  {{- end }}
  {{- if .outside.enabled }}
    {{- $_ := required "outside.enabled needs outside.host, such as kafka-{n}.example.com" .outside.host }}
    {{- if and (eq .outside.type "LoadBalancer") (gt (int .nodes) 1) (not (contains "{n}" .outside.host)) }}
      {{- fail "outside.host must contain {n}, because each node has its own load balancer" }}
    {{- end }}
    {{- if and (eq .outside.type "NodePort") .outside.sourceRanges }}
      {{- fail "outside.sourceRanges has no effect with NodePort: use a firewall" }}
    {{- end }}
    {{- if not (or .logins.enabled .outside.allowAnonymous) }}
      {{- fail "outside.enabled would let anybody read and delete everything: set logins.enabled, or outside.allowAnonymous" }}
    {{- end }}
  {{- end }}
{{- end }}
{{- with .Found.config }}
  {{- $wasCluster := eq (toString (.cluster).mode) "cluster" }}
  {{- $isCluster := eq (toString ((include "highwater.config" (list $ 0) | fromYaml).cluster).mode) "cluster" }}
  {{- if and (not $wasCluster) $isCluster (gt $.Found.nodes 1) }}
    {{- fail "each pod is a cluster of its own, and these cannot be merged: see \"Empty sections\" in docs/kubernetes.md" }}
  {{- else if and (not $isCluster) (gt (int $.Values.nodes) $.Found.nodes) }}
    {{- fail "each added pod would be another cluster of its own: see \"Empty sections\" in docs/kubernetes.md" }}
  {{- end }}
{{- end }}
