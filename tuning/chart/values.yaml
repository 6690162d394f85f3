# docs/kubernetes.md shows these values in use.

image:
  # Required: where you pushed the image of tuning/Containerfile.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# Run `highwater cluster remove` for the highest nodes before you lower this.
nodes: 3
# A node's id is its pod's number, unless it has another here: {"3": 13}.
nodeIds: {}

# A node sizes its shards and its memory by the limits. These defaults rise to a request that is higher.
resources:
  limits: { cpu: "2", memory: 4Gi }

# Each node's volume.
storage:
  size: 100Gi
  # The default is the cluster's default StorageClass.
  className: ""

# Until there are this many hosts or zones, each gets only one pod, and the other pods stay Pending. On a laptop, set hosts to 1.
# `auto` is 3 at a first `helm install`, or `nodes` if that is less. Upgrades keep the number. In all other cases it is 1.
spread:
  hosts: auto
  # With zones.enabled.
  zones: auto

zones:
  # Spreads the pods over zones, and makes each pod's zone its rack. Needs Kubernetes 1.35.
  enabled: false

clusterSecret:
  # A Secret with the key `secret`. Without one, the chart generates it at the first install.
  existingSecret: ""

# TLS for clients. The cluster's secret encrypts the traffic between nodes in any case.
tls:
  enabled: false
  # Either a Secret with tls.crt, tls.key and ca.crt,
  existingSecret: ""
  # or an issuer of cert-manager that fills in ca.crt, such as {name: my-ca, kind: ClusterIssuer}.
  issuerRef: {}
  # With an issuer: also asks for the Services' short and fully qualified names. `auto` is true, but leaves an older Certificate as it is.
  allNames: auto
  clusterDomain: cluster.local

# SASL and ACLs, with the superuser `admin`. Needs TLS.
logins:
  enabled: false
  # A Secret with the keys that docs/kubernetes.md lists. Without one, the chart generates the passwords.
  existingSecret: ""

# A listener for clients outside Kubernetes, with one Service for each node.
outside:
  enabled: false
  # LoadBalancer or NodePort.
  type: LoadBalancer
  # The host that clients connect to, such as "kafka-{n}.example.com". {n} is the pod's number.
  host: ""
  # With LoadBalancer: the port of every node.
  port: 9095
  # With NodePort: the port of pod 0. The other pods take the following ports.
  firstNodePort: 30092
  # With LoadBalancer: the networks that may connect. The default is all.
  sourceRanges: []
  # Annotations of the Services. Their values may contain {n}.
  annotations: {}
  # Allows this listener without logins: whoever reaches it may read, write and delete everything.
  allowAnonymous: false

mirror:
  # A Secret with NAME.yaml for the source of each mirror NAME, and the files that these name.
  existingSecret: ""

monitoring:
  # A PodMonitor for the Prometheus Operator.
  podMonitor: false
  # A PrometheusRule with the alerts. One serves all clusters that a Prometheus scrapes.
  alerts: false
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboard: false
  # The labels by which your Prometheus and Grafana select these.
  labels: {}

ioUring:
  # Runs the nodes under a seccomp profile that allows io_uring. Otherwise they fall back to epoll.
  enabled: false
  # A DaemonSet copies the profile to each host, as root. Switch it off if your hosts get the profile in another way.
  installProfile: true
  kubeletDir: /var/lib/kubelet

# Any keys of docs/configuration.md, as nested sections. They override the chart's own.
config: {}

# These go into the nodes' pods as they are.
pod:
  labels: {}
  annotations: {}
  nodeSelector: {}
  affinity: {}
  tolerations: []
  priorityClassName: ""
  serviceAccountName: ""
  securityContext:
    runAsNonRoot: true
    # OpenShift assigns a group, so there this default is left out, unless you set runAsUser.
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
  env: []
  volumes: []
  volumeMounts: []

# How long a stopping pod waits for all replicas to be in sync.
stopWaitSeconds: 300

# An upgrade that changes the pods is refused while one is down. This lets one revision of the release through; the refusal has its number.
repairRevision: 0
