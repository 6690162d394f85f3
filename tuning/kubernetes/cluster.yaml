# Gives each node a name. Nodes must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: highwater-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: highwater }
  ports:
    - { name: cluster, port: 9093 }
    - { name: admin, port: 9094 }
---
# The bootstrap address for clients.
apiVersion: v1
kind: Service
metadata:
  name: highwater
spec:
  selector: { app.kubernetes.io/name: highwater }
  ports:
    - { name: kafka, port: 9092 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: highwater
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: highwater }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: highwater
spec:
  serviceName: highwater-nodes
  replicas: 3
  # The seeds found the cluster together, so none of them is ready before all have started.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: highwater }
  template:
    metadata:
      labels: { app.kubernetes.io/name: highwater }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 360
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          # Uncomment this for a new cluster, or its pods share a host for as long as there is only one.
          #minDomains: 3
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: { app.kubernetes.io/name: highwater }
      containers:
        - name: highwater
          image: highwater
          args: [serve, --config, /etc/highwater/node.yaml]
          env:
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: DOMAIN, value: highwater-nodes.$(NAMESPACE).svc }
            - { name: HIGHWATER_CLUSTER_NODE_ID, value: $(POD) }
            - { name: HIGHWATER_CLUSTER_CLIENT_ADDR_ADVERTISED, value: "$(POD).$(DOMAIN):9092" }
            - { name: HIGHWATER_CLUSTER_CLUSTER_ADDR_ADVERTISED, value: "$(POD).$(DOMAIN):9093" }
            # For some seconds after a restart, DNS still gives the pod's old address.
            - { name: HIGHWATER_CLUSTER_SWIM_ADDR_ADVERTISED, value: "$(POD_IP):9093" }
            - name: HIGHWATER_CLUSTER_SEEDS
              value: highwater-0.$(DOMAIN):9093,highwater-1.$(DOMAIN):9093,highwater-2.$(DOMAIN):9093
          ports:
            - { name: kafka, containerPort: 9092 }
            - { name: cluster, containerPort: 9093 }
            - { name: gossip, containerPort: 9093, protocol: UDP }
            - { name: admin, containerPort: 9094 }
          # A node sizes its shards and its memory by these limits.
          resources:
            limits: { cpu: "2", memory: 4Gi }
          # A node is ready before it has rejoined the ISRs, so the next one to stop waits for that.
          # It waits 30 times for 10 s, and goes on only while the node answers that the cluster is not whole (status 1).
          lifecycle:
            preStop:
              exec:
                command: [sh, -c, "for _ in `seq 30`; do highwater cluster wait --timeout 10; [ $? = 1 ] || break; done"]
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
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: data, mountPath: /var/lib/highwater }
            - { name: config, mountPath: /etc/highwater, readOnly: true }
            - { name: secret, mountPath: /etc/highwater-secret, readOnly: true }
      volumes:
        - { name: config, configMap: { name: highwater } }
        - { name: secret, secret: { secretName: highwater, defaultMode: 0440 } }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 100Gi }
