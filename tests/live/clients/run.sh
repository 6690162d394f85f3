#!/usr/bin/env bash
# Runs unmodified Kafka clients against a node: tests/live/clients/run.sh BOOTSTRAP [CLIENT...]
#
# Clients: confluent kafka-python aiokafka kcat kafkajs rskafka java java-cli go; all of them when none is named. They run
# at once. Prints one line per check, then how many passed and failed; ends with status 1 when one failed, when a client
# could not run, and when none passed. Needs python3 with venv, kcat, node with npm, and cargo. The Java clients need Maven
# with Java 17, and the Go clients need Go: those are left out, and counted as skipped, where `mvn` or `go` is missing. What
# else is used comes from the languages' package registries into the target folder. `run.sh --build` only builds the clients.
set -euo pipefail

if [ $# -lt 1 ]; then
  sed -n '2,9s/^# \{0,1\}//p' "$0" >&2
  exit 2
fi
bootstrap=$1
shift
clients=("$@")
[ ${#clients[@]} -gt 0 ] || clients=(confluent kafka-python aiokafka kcat kafkajs rskafka java java-cli go)

here=$(cd "$(dirname "$0")" && pwd)
repository=$(cd "$here/../../.." && pwd)
tools=${CARGO_TARGET_DIR:-$repository/target}/live-clients
mkdir -p "$tools"
results=$(mktemp -d)
trap 'rm -rf "$results"' EXIT

"$here/venv.sh" "$tools/venv"
python=$tools/venv/bin/python

install_kafkajs() {
  if ! cmp -s "$here/package-lock.json" "$tools/package-lock.json"; then
    rm -rf "$tools/node_modules"
    cp "$here/package.json" "$here/package-lock.json" "$tools/"
    (cd "$tools" && npm ci --silent --no-audit --no-fund) || { rm -f "$tools/package-lock.json"; return 1; }
  fi
}

# Builds the Java clients in the target folder, again when their sources change. Two clients ask for it at once.
build_java() {
  (
    flock 9
    if ! diff -r --exclude=target "$here/java" "$tools/java" > /dev/null 2>&1; then
      rm -rf "$tools/java"
      cp -R "$here/java" "$tools/java"
      mvn --quiet --batch-mode --no-transfer-progress -Dstyle.color=never -f "$tools/java/pom.xml" compile >&2 \
        || { rm -rf "$tools/java"; return 1; }
    fi
  ) 9> "$tools/java.lock"
}

# They run for seconds: the first compiler is enough for them. $3 comes first in the class path.
run_java() {
  run_script "$1" "${JAVA_HOME:+$JAVA_HOME/bin/}java" -Xmx512m -XX:+UseSerialGC -XX:TieredStopAtLevel="${JAVA_TIER:-1}" \
    -Dorg.slf4j.simpleLogger.defaultLogLevel=off -cp "${3:+$3:}$tools/java/target/classes:$tools/java/target/lib/*" "$2" "$bootstrap"
}

# Without optimisation and C, which takes half as long when nothing is built yet.
build_go() {
  (
    cd "$here/go"
    CGO_ENABLED=0 go build -buildvcs=false -gcflags='all=-N -l' -ldflags='-s -w' -o "$tools/go-clients" . >&2
  )
}

build_rskafka() {
  cargo build --quiet --locked --manifest-path "$here/rskafka/Cargo.toml" --target-dir "$tools/rskafka"
}

if [ "$bootstrap" = --build ]; then
  install_kafkajs
  build_java
  build_go
  build_rskafka
  exit
fi

# Runs the script of a client; one that ends badly without a failed check counts as failed all the same.
run_script() {
  local name=$1 status=0
  shift
  timeout --kill-after=10 900 "$@" > "$results/$name" || status=$?
  if [ "$status" -ne 0 ] && ! grep -q '^FAILED' "$results/$name"; then
    echo "FAILED  $name: ended with status $status" >> "$results/$name"
  fi
}

# Starts the checks of group members in the background, once for each variant of a client.
start_members() {
  local name=$1 variant
  shift
  for variant in "$@"; do
    run_script "$name.$variant" "$python" -u "$here/libraries/group_checks.py" "$bootstrap" "$variant" &
  done
}

run_client() {
  local name=$1 why=
  case $name in
    confluent) start_members "$name" confluent-{range,cooperative-sticky,consumer} ;;
    kafka-python | aiokafka) start_members "$name" "$name" ;;
  esac
  case $name in
    confluent)
      run_script "$name.share" "$python" -u "$here/libraries/share_checks.py" "$bootstrap" &
      run_script "$name" "$python" -u "$here/libraries/confluent_client.py" "$bootstrap"
      ;;
    kafka-python) run_script "$name" "$python" -u "$here/libraries/kafka_python_client.py" "$bootstrap" ;;
    aiokafka) run_script "$name" "$python" -u "$here/libraries/aiokafka_client.py" "$bootstrap" ;;
    kcat)
      if command -v kcat > /dev/null; then
        run_script "$name" "$python" -u "$here/libraries/kcat_client.py" "$bootstrap"
      else
        why="not installed (Debian: apt-get install kcat)"
      fi
      ;;
    kafkajs)
      if ! command -v node > /dev/null || ! command -v npm > /dev/null; then
        why="node and npm are not installed (Debian: apt-get install nodejs npm)"
      elif ! install_kafkajs; then
        why="npm could not install it"
      else
        start_members "$name" "$name"
        run_script "$name" "$python" -u "$here/libraries/kafkajs_client.py" "$bootstrap"
      fi
      ;;
    rskafka)
      if build_rskafka && timeout --kill-after=10 900 "$tools/rskafka/debug/highwater-rskafka" "$bootstrap" >&2; then
        echo "ok      rskafka: every codec, headers, tombstones, 1 MiB, offsets, topics" > "$results/$name"
      else
        why="see above"
      fi
      ;;
    java | java-cli | java-speed)
      if ! command -v mvn > /dev/null; then
        echo "left out $name: mvn is not installed" > "$results/$name"
      elif ! build_java; then
        why="mvn could not build it"
      elif [ "$name" = java ]; then
        run_java "$name.old" live.TransactionChecks "$tools/java/target/old/*" &
        run_java "$name" live.Client
      elif [ "$name" = java-speed ]; then
        # A measurement, which runs only by name and with the optimising compiler.
        JAVA_TIER=4 run_java "$name" live.TransactionSpeed
      else
        run_java "$name" live.CommandLine
      fi
      ;;
    go)
      if ! command -v go > /dev/null; then
        echo "left out $name: go is not installed" > "$results/$name"
      elif ! build_go; then
        why="go could not build it"
      else
        run_script "$name" "$tools/go-clients" "$bootstrap"
      fi
      ;;
    *) why="no such client" ;;
  esac
  wait
  if [ -n "$why" ]; then echo "FAILED  $name: $why" > "$results/$name"; fi
}

export PYTHONDONTWRITEBYTECODE=1 LIVE_NODE_MODULES=$tools/node_modules
# Each has topics of its own, and waits for the node most of the time: they run at once.
for client in "${clients[@]}"; do run_client "$client" & done
wait

cat "$results"/*
passed=$(cat "$results"/* | grep -c '^ok ' || true)
failed=$(cat "$results"/* | grep -c '^FAILED ' || true)
skipped=$(cat "$results"/* | grep -c '^left out ' || true)
[ "$skipped" -eq 0 ] && skipped= || skipped=", $skipped skipped"
echo "$passed passed, $failed failed$skipped"
[ "$failed" -eq 0 ] && [ "$passed" -gt 0 ]
