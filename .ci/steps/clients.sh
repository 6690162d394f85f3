# Real clients and other people's tests, against processes.

# Runs a script of tests/live/clients: `script SECONDS FILE ARGUMENT...`. The limit of time only ends what hangs.
script() {
  timeout --kill-after=30 "$1" "$target/live-clients/venv/bin/python" "tests/live/clients/$2" "${@:3}"
}

client_builds() {
  tests/live/clients/run.sh --build
}

# Each Kafka client, against one node.
contact() {
  build
  start_node
  tests/live/clients/run.sh 127.0.0.1:9092
  stop_node
}

# The script $1, with the cases that follow or its usual ones. It brings up clusters of its own.
cases() {
  build
  client_builds
  script 3600 "$1.py" "$built/highwater" "${@:2}"
}

mqtt() {
  case $1 in
    contact) set -- tools paho_client mqtt_js ;;
    cases)
      need_mosquitto
      set --
      ;;
    paho)
      [ -n "${PAHO_SOURCE:-}" ] || cannot_run "no package has Paho's suite, and PAHO_SOURCE names no checkout"
      set -- paho --paho "$PAHO_SOURCE"
      ;;
  esac
  build
  client_builds
  script 1800 mqtt_broker/mqtt.py "$built/highwater-mqtt" "$@"
}

# All features under all faults, on processes.
mayhem() {
  build
  script 3000 faults/mayhem.py "$built/highwater" --seconds 240
}

services() {
  build
  script 1800 faults/services.py "$built/highwater" "$built/examples/ledger"
}

own_log() {
  build
  script 900 faults/own_log.py "$built/examples/own_log"
  script 900 faults/own_log.py "$built/examples/own_log" --quic --seed 2
}

# Apache Kafka and a node get the same settings and the same random requests.
differential() {
  build
  timeout 3000 tests/differential/run.sh "$built/highwater"
}

# The test suite of the client $1.
suites() {
  if [ "$1" = confluent-kafka ] && [ -z "${CONFLUENT_KAFKA_SOURCE:-}" ]; then
    cannot_run "no package has its tests, and CONFLUENT_KAFKA_SOURCE names no checkout"
  fi
  need g++ g++
  [ -d /usr/include/rapidjson ] || install rapidjson-dev
  build
  tests/live/suites/run.sh "$built/highwater" "$1"
}

# The admin page in a browser.
page() {
  build
  need chromium chromium
  # Debian 12's Node.js is too old for playwright.
  PATH=$target/node/bin:$PATH
  [ "$(node -p 'parseInt(process.versions.node)')" -ge 20 ] || from_conda "$target/node" 'nodejs>=20'
  npm install --silent --no-audit --no-fund --prefix "$target/page" playwright-core@1.64.1 kafkajs@2.2.4
  NODE_PATH=$target/page/node_modules timeout 1800 node tests/live/page/browser.js "$built/highwater"
}
