# One node with its defaults, on the ports 9092 and 9094.

node=
# The command through which `start_node` runs the program.
launcher=()

http_status() {
  python3 - "$1" <<'PYTHON'
import sys, urllib.request, urllib.error
try:
    print(urllib.request.urlopen(sys.argv[1], timeout=10).status)
except urllib.error.HTTPError as answer:
    print(answer.code)
except OSError:
    print(0)
PYTHON
}

# Runs a command without variables that a node reads: it refuses those that are meant for tests (HIGHWATER_KILLS), and
# settings of whoever calls this are not what is tested.
plainly() {
  local variable unsets=()
  for variable in "${!HIGHWATER_@}"; do unsets+=("--unset=$variable"); done
  exec env "${unsets[@]}" "$@"
}

# Starts a node in an empty folder and waits until it is ready.
start_node() {
  if [ "$(http_status http://127.0.0.1:9094/readyz)" != 0 ]; then
    echo "something else answers on 127.0.0.1:9094; stop it first" >&2
    return 1
  fi
  mkdir -p "$work/run"
  (cd "$work/run" && plainly "${launcher[@]}" "$built/highwater" "$@") > "$work/node.log" 2>&1 &
  node=$!
  local left=2400
  until [ "$(http_status http://127.0.0.1:9094/readyz)" = 200 ]; do
    kill -0 "$node" || return 1
    left=$((left - 1))
    [ "$left" -gt 0 ] || return 1
    sleep 0.25
  done
}

# SIGTERM must end the node with status 0.
stop_node() {
  kill -TERM "$node"
  local status=0
  wait "$node" || status=$?
  node=
  [ "$status" -eq 0 ] || { echo "the node ended with status $status" >&2; return 1; }
}

# The node's main job: records in, the same bytes out, also after a restart.
smoke() {
  build
  rm -rf "$work/run"
  start_node
  cat "$work/node.log"
  seq -f 'record %.0f of the smoke test' 100000 > "$work/sent"
  kcat -P -b 127.0.0.1:9092 -t smoke -p 0 < "$work/sent"
  kcat -C -b 127.0.0.1:9092 -t smoke -p 0 -o beginning -e -q > "$work/received"
  cmp "$work/sent" "$work/received"
  (plainly "${launcher[@]}" "$built/highwater" topic list) | grep smoke
  stop_node
  start_node
  kcat -C -b 127.0.0.1:9092 -t smoke -p 0 -o beginning -e -q > "$work/received"
  cmp "$work/sent" "$work/received"
  echo "100,000 records came back, before and after a restart"
  stop_node
}
