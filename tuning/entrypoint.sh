#!/bin/sh
# The image's entry point. Arguments go to the program unchanged; without any, it runs a node.
set -eu
[ $# -eq 0 ] || exec highwater "$@"

# A node advertises its host name. Docker and Podman make one up from 12 hex digits, which the host cannot resolve, so
# a single node advertises the published port instead. A flag would override a file, so a node with one is left alone.
own=${HIGHWATER_CONFIG:-}${HIGHWATER_CLUSTER_SEEDS:-}${HIGHWATER_CLUSTER_CLIENT_ADDR_ADVERTISED:-}${HIGHWATER_KAFKA_LISTENERS:-}
if [ -z "$own" ] && uname -n | grep -Eqx '[0-9a-f]{12}'; then
  set -- --advertise 127.0.0.1:9092
fi
# With --in-image, the node reads KAFKA_* variables, which outrank these flags.
exec highwater serve --in-image --data-dir /var/lib/highwater/data --listen 0.0.0.0:9092 --admin 0.0.0.0:9094 "$@"
