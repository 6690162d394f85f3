{{- include "highwater.prepare" . }}
{{- if and .Values.monitoring.podMonitor .Values.logins.enabled -}}
# Creates the user that may read only /metrics, so that Prometheus does not hold a superuser's password.
apiVersion: batch/v1
kind: Job
{{ include "highwater.metadata" (list . "-metrics-user") }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  activeDeadlineSeconds: 1800
  template:
    spec:
      {{- include "highwater.pod" . | nindent 6 }}
      restartPolicy: Never
      securityContext: {{ include "highwater.securityContext" . }}
      containers:
        - name: create
          {{- include "highwater.container" . | nindent 10 }}
            seccompProfile: { type: RuntimeDefault }
          command:
            - sh
            - -c
            - until highwater user create prometheus --replace --new-password-file /etc/highwater-logins/metrics-password; do sleep 2; done
          env:
            - { name: HIGHWATER_BOOTSTRAP, value: "{{ include "highwater.bootstrapHost" . }}:9092" }
            - { name: HIGHWATER_TLS_CA, value: /etc/highwater-tls/ca.crt }
            - { name: HIGHWATER_USER, value: admin }
            - { name: HIGHWATER_PASSWORD_FILE, value: /etc/highwater-logins/admin-password }
          resources:
            limits: { cpu: 200m, memory: 128Mi }
          volumeMounts:
            - { name: tls, mountPath: /etc/highwater-tls, readOnly: true }
            - { name: logins, mountPath: /etc/highwater-logins, readOnly: true }
      volumes:
        - { name: tls, secret: { secretName: {{ include "highwater.tlsSecret" . }}, items: [{ key: ca.crt, path: ca.crt }] } }
        - { name: logins, secret: { secretName: {{ include "highwater.loginsSecret" . }}, defaultMode: {{ include "highwater.secretMode" . }} } }
{{- end }}
