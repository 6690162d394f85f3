# Three nodes on one host. Build the image as docs/run.md says, and then:
#
#   echo "CLUSTER_SECRET=$(head -c 24 /dev/urandom | base64)" > .env
#   docker compose up --detach
#
# Clients on the host connect to 127.0.0.1:19091, and containers of this file's network to n1:9092. There are no logins.

x-node: &node
  image: highwater
  stop_grace_period: 60s

x-settings: &settings
  HIGHWATER_CLUSTER_MODE: cluster
  HIGHWATER_CLUSTER_CLUSTER_ADDR: 0.0.0.0:9093
  HIGHWATER_CLUSTER_SEEDS: n1:9093,n2:9093,n3:9093
  HIGHWATER_CLUSTER_TOPIC_DEFAULTS_REPLICATION_FACTOR: "3"
  HIGHWATER_CLUSTER_TOPIC_DEFAULTS_MIN_INSYNC_REPLICAS: "2"
  HIGHWATER_SECURITY_CLUSTER_SECRET: ${CLUSTER_SECRET:?set it in the file .env}
  # The nodes share the host's cores.
  HIGHWATER_PROFILE: dev

services:
  n1:
    <<: *node
    hostname: n1
    ports: ["127.0.0.1:19091:19092"]
    volumes: ["n1:/var/lib/highwater"]
    environment:
      <<: *settings
      HIGHWATER_CLUSTER_NODE_ID: "1"
      HIGHWATER_KAFKA_LISTENERS: >-
        {PLAINTEXT: {addr: '0.0.0.0:9092'},
        HOST: {addr: '0.0.0.0:19092', advertised: '127.0.0.1:19091', protocol: PLAINTEXT}}
  n2:
    <<: *node
    hostname: n2
    ports: ["127.0.0.1:19092:19092"]
    volumes: ["n2:/var/lib/highwater"]
    environment:
      <<: *settings
      HIGHWATER_CLUSTER_NODE_ID: "2"
      HIGHWATER_KAFKA_LISTENERS: >-
        {PLAINTEXT: {addr: '0.0.0.0:9092'},
        HOST: {addr: '0.0.0.0:19092', advertised: '127.0.0.1:19092', protocol: PLAINTEXT}}
  n3:
    <<: *node
    hostname: n3
    ports: ["127.0.0.1:19093:19092"]
    volumes: ["n3:/var/lib/highwater"]
    environment:
      <<: *settings
      HIGHWATER_CLUSTER_NODE_ID: "3"
      HIGHWATER_KAFKA_LISTENERS: >-
        {PLAINTEXT: {addr: '0.0.0.0:9092'},
        HOST: {addr: '0.0.0.0:19092', advertised: '127.0.0.1:19093', protocol: PLAINTEXT}}

volumes:
  n1:
  n2:
  n3:
