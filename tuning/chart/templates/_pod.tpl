{{/* The template of the nodes' pods. */}}
{{- define "highwater.podTemplate" -}}
{{- $name := include "highwater.name" . }}
{{- $secretMode := include "highwater.secretMode" . }}
{{- $host := print "$(POD)." (include "highwater.podDomain" .) -}}
metadata:
  labels: {{ merge (include "highwater.selector" . | fromYaml) (.Values.pod.labels | default dict) | toJson }}
  annotations:
    # A changed setting restarts the pods. An added node does not.
    checksum/config: {{ include "highwater.config" (list . 0) | sha256sum | quote }}
    {{- with .Values.pod.annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- include "highwater.pod" . | nindent 2 }}
  terminationGracePeriodSeconds: {{ add .Values.stopWaitSeconds 60 }}
  securityContext: {{ include "highwater.securityContext" . }}
  {{- with .Values.pod.affinity }}
  affinity: {{ toJson . }}
  {{- end }}
  topologySpreadConstraints:
    {{- range $kind, $key := dict "hosts" "kubernetes.io/hostname" "zones" "topology.kubernetes.io/zone" }}
    {{- if or (eq $kind "hosts") $.Values.zones.enabled }}
    - topologyKey: {{ $key }}
      maxSkew: 1
      {{- $needed := include "highwater.spread" (list $ $kind) | int }}
      {{- if gt $needed 1 }}
      minDomains: {{ $needed }}
      {{- end }}
      whenUnsatisfiable: DoNotSchedule
      nodeTaintsPolicy: Honor
      labelSelector:
        matchLabels: { {{ include "highwater.selector" $ }} }
    {{- end }}
    {{- end }}
  containers:
    - name: highwater
      {{- include "highwater.container" . | nindent 6 }}
        {{- if .Values.ioUring.enabled }}
        seccompProfile: { type: Localhost, localhostProfile: highwater/seccomp.json }
        {{- else }}
        seccompProfile: { type: RuntimeDefault }
        {{- end }}
      args: [serve, --config, /etc/highwater/$(POD).yaml]
      env:
        - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
        - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
        # For some seconds after a restart, DNS still gives the pod's old address.
        - { name: HIGHWATER_CLUSTER_SWIM_ADDR_ADVERTISED, value: "$(POD_IP):9093" }
        {{- if .Values.zones.enabled }}
        - name: HIGHWATER_CLUSTER_RACK
          valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
        {{- end }}
        {{- if .Values.tls.enabled }}
        # The commands of preStop and `kubectl exec` read these.
        - { name: HIGHWATER_BOOTSTRAP, value: "{{ $host }}:9092" }
        - { name: HIGHWATER_TLS_CA, value: /etc/highwater-tls/ca.crt }
        {{- end }}
        {{- if .Values.logins.enabled }}
        - { name: HIGHWATER_ADMIN, value: "https://{{ $host }}:9094" }
        - { name: HIGHWATER_USER, value: admin }
        - { name: HIGHWATER_PASSWORD_FILE, value: /etc/highwater-logins/admin-password }
        {{- end }}
        {{- range .Values.pod.env }}
        - {{ toJson . }}
        {{- end }}
      ports:
        - { name: kafka, containerPort: 9092 }
        - { name: cluster, containerPort: 9093 }
        - { name: gossip, containerPort: 9093, protocol: UDP }
        - { name: admin, containerPort: 9094 }
        {{- if .Values.outside.enabled }}
        - { name: outside, containerPort: 9095 }
        {{- end }}
      resources: {{ include "highwater.resources" . }}
      terminationMessagePolicy: FallbackToLogsOnError
      # A node is ready before it has rejoined the ISRs, so the next one to stop waits for that.
      # It goes on waiting only while the node answers that the cluster is not whole (status 1).
      lifecycle:
        preStop:
          exec:
            command:
              - sh
              - -c
              - for _ in `seq {{ div .Values.stopWaitSeconds 10 }}`; do highwater cluster wait --timeout 10; [ $? = 1 ] || break; done
      startupProbe:
        httpGet: { path: /healthz, port: admin }
        timeoutSeconds: 5
        failureThreshold: 180
      livenessProbe:
        httpGet: { path: /healthz, port: admin }
        timeoutSeconds: 5
        failureThreshold: 6
        # A hung node does not stop by itself.
        terminationGracePeriodSeconds: 20
      readinessProbe:
        httpGet: { path: /readyz, port: admin }
        timeoutSeconds: 5
      volumeMounts:
        - { name: data, mountPath: /var/lib/highwater }
        - { name: config, mountPath: /etc/highwater, readOnly: true }
        - { name: secret, mountPath: /etc/highwater-secret, readOnly: true }
        {{- if .Values.tls.enabled }}
        - { name: tls, mountPath: /etc/highwater-tls, readOnly: true }
        {{- end }}
        {{- if .Values.logins.enabled }}
        - { name: logins, mountPath: /etc/highwater-logins, readOnly: true }
        {{- end }}
        {{- if .Values.mirror.existingSecret }}
        - { name: sources, mountPath: /etc/highwater-sources, readOnly: true }
        {{- end }}
        {{- range .Values.pod.volumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    - { name: config, configMap: { name: {{ $name }} } }
    - { name: secret, secret: { secretName: {{ .Values.clusterSecret.existingSecret | default $name }}, defaultMode: {{ $secretMode }} } }
    {{- if .Values.tls.enabled }}
    - { name: tls, secret: { secretName: {{ include "highwater.tlsSecret" . }}, defaultMode: {{ $secretMode }} } }
    {{- end }}
    {{- if .Values.logins.enabled }}
    - { name: logins, secret: { secretName: {{ include "highwater.loginsSecret" . }}, defaultMode: {{ $secretMode }} } }
    {{- end }}
    {{- with .Values.mirror.existingSecret }}
    # A node must start even if the Secret was deleted after a move.
    - { name: sources, secret: { secretName: {{ quote . }}, defaultMode: {{ $secretMode }}, optional: true } }
    {{- end }}
    {{- range .Values.pod.volumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}

{{/*
Refuses to start a rollout while a pod is down. The controller would stop the highest pod without a look at the lower
ones, and no disruption budget holds it. Takes a list of the root and the checksum of the new template.
*/}}
{{- define "highwater.checkRollout" -}}
{{- $root := first . }}
{{- $set := $root.Found.set }}
{{- $all := max (dig "spec" "replicas" 0 $set) (dig "status" "replicas" 0 $set) }}
{{- $ready := dig "status" "readyReplicas" 0 $set | int64 }}
{{- /* The budget leaves out a pod in preStop, which is still ready, and counts pods whose StatefulSet was deleted. */}}
{{- $budget := lookup "policy/v1" "PodDisruptionBudget" $root.Release.Namespace (include "highwater.name" $root) }}
{{- $healthy := dig "status" "currentHealthy" 0 $budget | int64 }}
{{- if not $set }}
  {{- $all = $root.Found.nodes | default (min $root.Values.nodes 3) | int64 }}
  {{- $ready = $healthy }}
{{- else if $healthy }}
  {{- $ready = min $ready $healthy }}
{{- end }}
{{- $changes := ne (dig "metadata" "annotations" "checksum/pods" "" $set) (last .) }}
{{- /* If no pod is ready, a rollout has nothing to stop. */}}
{{- if and $changes (gt $ready 0) (lt $ready $all) (ne (int $root.Values.repairRevision) $root.Release.Revision) }}
  {{- $kubectl := print "kubectl -n " $root.Release.Namespace }}
  {{- $why := printf "only %d of %d pods are ready, and this upgrade may stop another one, which can stop the cluster." $ready $all }}
  {{- $wait := printf "Try again when `%s get pods` shows all as ready and none as Terminating." $kubectl }}
  {{- $repair := printf "If this upgrade is the repair, add `--set repairRevision=%d`, and then delete the pods that are down, so that they get it first." $root.Release.Revision }}
  {{- fail (list $why $wait $repair | join " ") }}
{{- end }}
{{- end }}
