# The configuration of every node. Its id, its advertised addresses and the seeds are variables in cluster.yaml.
cluster:
  mode: cluster
  client_addr: 0.0.0.0:9092
  cluster_addr: 0.0.0.0:9093
  topic_defaults:
    replication_factor: 3
    min_insync_replicas: 2
security:
  cluster_secret_file: /etc/highwater-secret/secret
storage:
  data_dir: /var/lib/highwater/data
admin:
  addr: 0.0.0.0:9094
log:
  format: json
