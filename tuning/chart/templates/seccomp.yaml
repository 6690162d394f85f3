{{- include "highwater.prepare" . }}
{{- if and .Values.ioUring.enabled .Values.ioUring.installProfile -}}
# Copies the seccomp profile from the image to each host. It is the only part that needs root and a host path.
apiVersion: apps/v1
kind: DaemonSet
{{ include "highwater.metadata" (list . "-seccomp") }}
spec:
  selector:
    matchLabels: { {{ include "highwater.selector" . }}-seccomp }
  template:
    metadata:
      labels: { {{ include "highwater.selector" . }}-seccomp }
    spec:
      {{- include "highwater.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: 1
      containers:
        - name: install
          {{- include "highwater.container" . | nindent 10 }}
            seccompProfile: { type: RuntimeDefault }
            runAsUser: 0
          command: [sh, -c, "cp /usr/share/highwater/seccomp.json /host/new && mv /host/new /host/seccomp.json && exec sleep infinity"]
          resources:
            requests: { cpu: 1m, memory: 8Mi }
            limits: { memory: 32Mi }
          volumeMounts:
            - { name: profiles, mountPath: /host }
      volumes:
        - name: profiles
          hostPath: { path: "{{ .Values.ioUring.kubeletDir }}/seccomp/highwater", type: DirectoryOrCreate }
{{- end }}
