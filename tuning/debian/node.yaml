# A standalone node for clients on this host. `highwater config show-default` prints every key, and
# `highwater config check /etc/highwater/node.yaml` checks this file.
storage:
  data_dir: /var/lib/highwater/data

# For a cluster, fill this in before the first start.
#cluster:
#  mode: cluster
#  node_id: 1
#  client_addr: 10.0.0.1:9092
#  cluster_addr: 10.0.0.1:9093
#  seeds: [10.0.0.1:9093, 10.0.0.2:9093, 10.0.0.3:9093]
#  topic_defaults: {replication_factor: 3, min_insync_replicas: 2}
#security:
#  # `highwater cluster rotate-secret` replaces this file, so it is in the folder that the node may write.
#  cluster_secret_file: /var/lib/highwater/secret
