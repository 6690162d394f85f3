# Clusters of earlier releases.

released=$built/released
# Builds the programs of the release $1. Nobody measures them, so little of them is optimised.
release_before() {
  local programs=(highwater)
  [ "$1" != dd2c0d76 ] || programs+=(highwater-mqtt)
  [ ! -x "$released/$1/${programs[-1]}" ] || return 0
  mkdir -p "$released/$1"
  # Releases share the build of their libraries. Cargo tells their own sources apart by the files' times, which -m sets.
  git archive "$1" | tar -x -m -C "$released/$1"
  (cd "$released/$1" && CARGO_TARGET_DIR=$released/target cargo build --locked "${programs[@]/#/--package=}" "${programs[@]/#/--bin=}" \
    "${quickly[@]}" --config 'profile.dev.package."*".opt-level=0')
  cp "${programs[@]/#/$released/target/debug/}" "$released/$1"
}

# A cluster of the release $1 is upgraded node by node while a client produces, and another one goes the way back.
upgrade() {
  release_before "$1"
  build
  local old=$released/$1
  script 900 membership/rolling.py "$built/highwater" --from "$old/highwater"
  script 900 membership/rolling.py "$old/highwater" --from "$built/highwater"
  case $1 in
    af744654) script 900 shares/queue_cases.py "$built/highwater" --from "$old/highwater" ;;
    dd2c0d76) script 900 mqtt_broker/mqtt.py "$built/highwater-mqtt" upgrade --from "$old/highwater-mqtt" ;;
    4281d30 | d425cae) ;;
    *) script 900 membership/mixed.py "$built/highwater" --from "$old/highwater" ;;
  esac
  case $1 in
    412f3175 | f722126c) script 900 membership/restore_manual.py "$built/highwater" --from "$old/highwater" ;;
  esac
}
