#!/usr/bin/env bash
# Compares how Apache Kafka and a node read the same settings. Then starts both, and compares their answers to the same requests:
#
#   tests/differential/run.sh HIGHWATER [--seeds 10] [--requests 5000] [--first-seed 1]
#
# Needs python3, Java 17 and Maven, which fetches Kafka into the target folder.
set -euo pipefail

if [ $# -lt 1 ]; then
  sed -n '2,6s/^# \{0,1\}//p' "$0" >&2
  exit 2
fi
highwater=$1
shift
here=$(cd "$(dirname "$0")" && pwd)
lib=$(realpath -m "${CARGO_TARGET_DIR:-$here/../../target}/differential")
if ! cmp -s "$here/pom.xml" "$lib/pom.xml"; then
  rm -rf "$lib"
  MAVEN_OPTS="${MAVEN_OPTS:-} -XX:TieredStopAtLevel=1" mvn --quiet --batch-mode -f "$here/pom.xml" -DoutputDirectory="$lib" \
    org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies
  cp "$here/pom.xml" "$lib"
fi

work=$(mktemp -d)
servers=()
clean_up() {
  [ $? -eq 0 ] || tail -n 10 "$work"/*.log
  { kill -KILL "${servers[@]}"; wait; } 2> /dev/null || true
  rm -rf "$work"
}
trap clean_up EXIT

read -r kafka controller ours < <(python3 -c '
import socket
print(*(each.getsockname()[1] for each in [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]))')

cat > "$work/kafka.properties" << END
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:$controller
controller.quorum.append.linger.ms=0
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://127.0.0.1:$kafka,CONTROLLER://127.0.0.1:$controller
log.dirs=$work/kafka
log.cleaner.dedupe.buffer.size=2000000
log.initial.task.delay.ms=86400000
broker.session.timeout.ms=600000
offsets.topic.replication.factor=1
offsets.commit.timeout.ms=60000
group.coordinator.append.linger.ms=0
group.initial.rebalance.delay.ms=0
group.consumer.assignment.interval.ms=0
group.consumer.assignor.offload.enable=false
group.consumer.max.session.timeout.ms=1800000
group.share.assignment.interval.ms=0
group.share.assignor.offload.enable=false
group.share.max.session.timeout.ms=1800000
group.share.max.record.lock.duration.ms=1800000
share.coordinator.append.linger.ms=0
share.coordinator.state.topic.num.partitions=1
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
share.coordinator.write.timeout.ms=60000
END
java=("${JAVA_HOME:+$JAVA_HOME/bin/}java" -Xmx512m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Djava.io.tmpdir="$work" -cp "$lib/*")
ZONE=east "${java[@]}" "$here/Settings.java" "$highwater" "$work/settings" 2> "$work/settings.log"

# With eligible leader replicas, Kafka would set a cluster-wide min.insync.replicas that cannot be removed.
"${java[@]}" kafka.tools.StorageTool format --cluster-id AAAAAAAAAAAAAAAAAAAAAA --config "$work/kafka.properties" \
  --feature eligible.leader.replicas.version=0 > "$work/kafka.log" 2>&1
"${java[@]}" kafka.Kafka "$work/kafka.properties" >> "$work/kafka.log" 2>&1 &
servers+=($!)

# The node gets Kafka's defaults where its own differ.
cat > "$work/highwater.yaml" << END
cluster:
  client_addr: 127.0.0.1:$ours
  topic_defaults: {partitions: 1, batch_bytes_max: 1048588}
  groups: {first_rebalance_delay_ms: 0}
cores: {shard_count: 2, spin_us: 0}
storage: {data_dir: $work/highwater, journal_file_bytes: 8MiB}
admin: {addr: none}
END
"$highwater" --config "$work/highwater.yaml" > "$work/highwater.log" 2>&1 &
servers+=($!)

python3 -B "$here/compare.py" "$lib"/kafka-clients-*.jar "$kafka" "$ours" "$@"
