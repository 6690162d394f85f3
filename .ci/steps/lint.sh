# Checks of the sources, which run nothing of the product.

# Runs the cargo command $1 for each test that is a workspace of its own. The guided fuzzer has its own script.
in_other_workspaces() {
  local manifest manifests
  manifests=$(git grep -l '^\[workspace\]$' -- 'tests/*Cargo.toml' ':!tests/fuzz/guided')
  for manifest in $manifests; do cargo "$1" --manifest-path "$manifest" "${@:2}"; done
}

lint() {
  case $1 in
    format)
      cargo fmt --all --check
      in_other_workspaces fmt --check
      ;;
    clippy)
      cargo clippy --locked --workspace --keep-going --all-targets -- -D warnings
      # `--all-targets` has only the tests that `cargo test` runs.
      cargo clippy --locked --workspace --keep-going --test live --test live_alone -- -D warnings
      ;;
    scripts)
      # Steps and traps are called by name, which shellcheck takes for never (SC2317).
      shellcheck --exclude=SC2317 --external-sources --check-sourced .ci/step
      shellcheck --exclude=SC2317 .ci/{package,run,scripts,search,soak-build} benches/aeron/run tests/live/*/*.sh tests/differential/*.sh \
        tests/fuzz/guided/run tests/guest/*.sh tuning/*.sh tuning/debian/{*.sh,postinst,prerm}
      .ci/scripts "$target/linters"
      ;;
  esac
}

# Clippy for those workspaces, which have to check all their libraries anew.
other_clippy() {
  in_other_workspaces clippy --locked --all-targets -- -D warnings
  tests/fuzz/guided/run lint
}

script_tests() {
  python3 -m unittest discover -s .ci/tests
  python3 -m unittest discover -s benches
}

docs() {
  # With internals and private items: the documentation is for who works on this, and module headers point into their modules.
  RUSTDOCFLAGS="--cfg internals -D warnings -A rustdoc::private_intra_doc_links" cargo doc --locked --workspace --no-deps --features glommio \
    --document-private-items
}
