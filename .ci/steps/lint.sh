# Checks of the sources, which run nothing of the product.

# Prints the manifests of the tests that are workspaces of their own.
other_workspaces() {
  git grep -lx '\[workspace\]' -- 'tests/*Cargo.toml'
}

lint() {
  local manifest
  case $1 in
    format)
      cargo fmt --all --check
      for manifest in $(other_workspaces); do cargo fmt --manifest-path "$manifest" --check; done
      ;;
    clippy)
      cargo clippy --locked --workspace --keep-going --all-targets -- -D warnings
      # `--all-targets` has only the tests that `cargo test` runs.
      cargo clippy --locked --workspace --keep-going --test live --test live_alone -- -D warnings
      ;;
    scripts)
      # Steps and traps are called by name, which shellcheck takes for never (SC2317).
      shellcheck --exclude=SC2317 --external-sources --check-sourced .ci/step
      shellcheck --exclude=SC2317 .ci/{package,run,scripts,search} benches/aeron/run tests/live/*/*.sh tests/differential/*.sh \
        tests/guest/*.sh tuning/*.sh tuning/debian/{*.sh,postinst,prerm}
      .ci/scripts "$target/linters"
      ;;
  esac
}

# Clippy for those workspaces, which have to check all their libraries anew.
other_clippy() {
  local manifest
  for manifest in $(other_workspaces); do cargo clippy --locked --manifest-path "$manifest" --all-targets -- -D warnings; done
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
