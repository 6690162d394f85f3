# The simulator's longer runs, and the bugs that are planted to test it.

# Ten times the usual seeds, and the fuzzer's first ones. `.ci/search` takes new seeds.
simulators() {
  build
  ALL_SEEDS=1 cargo test --locked --workspace --test scenarios
  "$built/highwater-fuzz" --runs 10000
}

# The arms of the Lifeguard paper, whose order must hold.
gossip() {
  build
  "$built/highwater-swim" paper --short 1
}

# The planted bugs still fit the source.
patches() {
  tests/planted/run.py --apply
}

# The checks still find each planted bug of a group of worlds.
planted() {
  case $1 in
    storage) set -- log raft regions damage forgetting aimed space ;;
    replication) set -- small cluster ownlog quorum users metadata balancing ;;
    clients) set -- producers groups transactions handles ;;
    applications) set -- services queues bucket mirror ;;
  esac
  tests/planted/run.py "$@"
}

# The planted bugs whose harm another safeguard must limit.
survived() {
  tests/planted/run.py --survived
}

# Replaces each kept seed that no longer reaches its bug.
renew() {
  RENEW_SEEDS=1 cargo test --locked --workspace --test scenarios
  tests/planted/run.py --renew
}

# Every script of up to three verbs, in each small world. `cargo test --workspace` runs the shorter ones.
complete_search() {
  cargo run --locked --profile search -p highwater-sim -- small --depth 3
}

# New seeds, until each scenario has had its number.
search() {
  # With a trap the shell waits, so an interrupted search has the time to record its last failure.
  trap : INT TERM HUP
  .ci/seeds.py run
}

live_search() {
  .ci/search 20 live
}
