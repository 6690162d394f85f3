# Copies the seccomp profile from the image to each host, where the kubelet looks for it. Leave this file out if your
# hosts get the profile in another way: it is the only part that needs root and a host path.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: highwater-seccomp
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: highwater-seccomp }
  template:
    metadata:
      labels: { app.kubernetes.io/name: highwater-seccomp }
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 1
      nodeSelector: { kubernetes.io/os: linux }
      containers:
        - name: install
          image: highwater
          command: [sh, -c, "cp /usr/share/highwater/seccomp.json /host/new && mv /host/new /host/seccomp.json && exec sleep infinity"]
          resources:
            requests: { cpu: 1m, memory: 8Mi }
            limits: { memory: 32Mi }
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: profiles, mountPath: /host }
      volumes:
        - name: profiles
          hostPath: { path: /var/lib/kubelet/seccomp/highwater, type: DirectoryOrCreate }
