# The tests in Rust. All share one build, with assertions and checks for overflow.

# Exactly as README has it.
tests() {
  cargo test --locked --no-fail-fast
}

# What `cargo test --workspace` adds to `cargo test`.
workspace() {
  cargo test --locked --no-fail-fast --workspace --exclude highwater
}

# The Rust that users see compiles in a user's crate.
examples() {
  tests/examples.py
}

# The programs for the parts alone print what the manual says.
parts() {
  tests/examples.py --run docs/parts.md
}

alone() {
  cargo test --locked --test live_alone
}

# Builds the programs that other steps run. With `--examples`, the libraries have the features of `cargo test`.
build() {
  [ -n "${IS_BUILT:-}" ] || cargo build --locked --workspace --bins --examples
}

live() {
  build
  cargo test --locked --test live
}

all_live=(cargo test --locked --no-fail-fast --test live_gate --test live_alone --test live)

# The live tests that depend on a shard's driver, with the other one.
glommio() {
  HIGHWATER_CORES_RUNTIME=glommio "${all_live[@]}" -- \
    bad_input:: disk:: failover:: idle:: kill:: replication:: restart:: torture::
}

# The main job, and the live tests that depend on the back end, under seccomp filters that deny io_uring.
epoll() {
  local launcher=("$repository/tests/live/without_uring.py" ENOSYS)
  smoke
  grep -q 'falling back to epoll' "$work/node.log"
  tests/live/without_uring.py EPERM "${all_live[@]}" -- \
    bad_input:: bulk:: cores:: descriptors:: disk:: idle:: kill:: replication::records_survive
}

# The live tests that depend on files and rings, where the kernel refuses what it may. The second set would hide parts of
# the first.
refusals() {
  local features
  for features in dontcache,direct-io,fallocate,inline-writes,buffer-ring,ring-wakes new-ring,hard-links,pipes; do
    HIGHWATER_REFUSE=$features "${all_live[@]}" -- bulk:: kill:: restart:: replication::records_survive
  done
}
