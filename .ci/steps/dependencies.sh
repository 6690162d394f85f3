# Checks of the libraries that the product uses.

dependencies() {
  cargo tree --locked --workspace --all-features --prefix none -f '{p} {f}' > "$work/features"
  if grep '^openraft.*single-threaded' "$work/features"; then
    echo "this feature would take \`Send\` from an embedder's own Raft" >&2
    return 1
  fi
  shares_build "-e normal,build -p highwater" "-e normal,build -p highwater-bench"
  shares_build "-e normal,build,dev" "-e normal,build,dev --workspace"
  shares_build "-e normal,build,dev --workspace --exclude highwater" "-e normal,build,dev --workspace"
}

# Fails if the packages that `cargo tree $2` selects ask other features of a library than those of `cargo tree $1`.
shares_build() {
  local number
  for number in 1 2; do
    # shellcheck disable=SC2086 # Each argument is several words.
    cargo tree --locked --prefix none -f '{p} {f}' ${!number} | sed 's, (\*)$,,' | sort -u > "$work/features.$number"
  done
  if comm -23 "$work"/features.{1,2} | grep .; then
    echo "a build of \`$2\` asks other features of these than one of \`$1\`, so it would compile the node again" >&2
    return 1
  fi
}

need_cargo_deny() {
  PATH=$PATH:$target/deny/bin
  command -v cargo-deny > /dev/null || from_conda "$target/deny" cargo-deny=0.19
}

# Licences, duplicates and sources.
licences() {
  need_cargo_deny
  cargo deny --locked check licenses bans sources
}

advisories() {
  need_cargo_deny
  cargo deny fetch db || cannot_run "the database of advisories is out of reach; it needs the internet"
  cargo deny --locked check advisories
}

# A new program has no lock file, and so gets the newest version of each dependency. It has a Raft of its own, which it
# moves between threads, and asks other features of openraft than we do.
embedder() {
  cargo new --quiet --vcs none "$work/embedder"
  cp examples/hello.rs "$work/embedder/src/main.rs"
  cat >> "$work/embedder/src/main.rs" << 'END'
openraft::declare_raft_types!(pub Own);
pub fn stop_elsewhere<M: openraft::storage::RaftStateMachine<Own>>(raft: openraft::Raft<Own, M>) -> impl Future + Send {
    async move { raft.shutdown().await.is_ok() }
}
END
  (
    cd "$work/embedder"
    cargo add --quiet --path "$repository" highwater
    cargo add --quiet openraft@0.10 --features serde
    CARGO_TARGET_DIR=$target/embedder cargo check
  )
}

# The compiler that `rust-version` names.
oldest_rust() {
  local version
  version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
  local folder=$target/rust-$version
  [ -d "$folder" ] || from_conda "$folder" "rust=$version"
  PATH=$folder/bin:$PATH rustc --version | grep -F "rustc $version."
  PATH=$folder/bin:$PATH CARGO_TARGET_DIR=$folder/target cargo check --locked -p highwater --features glommio
}

# The lowest version that Cargo.toml allows of each direct dependency. Only an unstable option of cargo selects those.
lower_bounds() {
  mkdir "$work/lowest"
  git ls-files -z | tar -c --null -T - | tar -x -C "$work/lowest"
  (
    cd "$work/lowest"
    RUSTC_BOOTSTRAP=1 cargo update --quiet -Z direct-minimal-versions
    CARGO_TARGET_DIR=$target/lowest cargo check --locked -p highwater --features glommio
  )
}
