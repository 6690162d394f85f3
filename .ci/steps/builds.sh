# The product with other features, profiles and processors.

# Settings for builds that only have to link and work. Like a release, they neither unwind nor check debug assertions.
quickly=(--config profile.dev.opt-level=0 --config "profile.dev.panic='abort'" --config profile.dev.debug-assertions=false
  --config profile.dev.debug=false --config profile.dev.incremental=false)

# The pure floors compile without any driver, and no driver library is even among their dependencies. A node
# compiles as embedders build it, and as README's lightest way does.
floors() {
  cargo check --locked -p highwater-shards --no-default-features --lib
  cargo check --locked -p highwater --no-default-features --lib
  cargo check --locked -p highwater --no-default-features --features node --lib
  cargo check --locked -p highwater --no-default-features --features cli
  local package driver tree
  for package in highwater-shards highwater; do
    tree=$(cargo tree --locked -p "$package" --no-default-features -e normal --prefix none)
    for driver in tokio redb io-uring rustix libc mio openraft; do
      if grep "^$driver v" <<< "$tree"; then
        echo "the pure floors of $package depend on $driver" >&2
        return 1
      fi
    done
  done
}

# Each crate compiles alone, and so does each feature.
features() {
  local name
  case $1 in
    crates)
      for name in admin base cli client config control fronts gossip gossip-udp groups handles host kafka metadata mirror net node queues raft \
        replication runtime services store tier; do
        cargo check --locked -p "highwater-$name" --lib
      done
      ;;
    core) set -- raft swim kafka metrics compression mimalloc ;;&
    network) set -- parts-tls parts-quic swim,parts-quic node,parts-quic tls quic remote mirror glommio ;;&
    *) for name; do cargo check --locked -p highwater --no-default-features --features "$name" --lib; done ;;
  esac
}

# The first of README's two commands, and the main job with its binary.
release_build() {
  cargo build --locked --release -p highwater
  built=$target/release IS_BUILT=1 smoke
}

# Both of README's commands for the last commit, on Debian's next release and with only the programs that README names.
debian_testing() {
  need debootstrap debootstrap
  apt_get check
  local mirror
  # shellcheck disable=SC2016 # apt-get expands this field.
  mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
  [ -n "$mirror" ] || cannot_run "apt knows no mirror of Debian"
  git clone --quiet . "$work/highwater"
  (cd "$work/highwater" && cargo vendor --quiet --locked "$work/vendor")
  as_root tests/live/fresh_debian.sh "$mirror" "$(rustc --print sysroot)" "$work" "$target"
}

# Each crate that can be published builds from its package.
crates() {
  tests/crates.py
}

# The node for the processor $1 as one file that needs no library of its host, built without a C compiler.
static() {
  local triple=$1-unknown-linux-musl
  timeout 300 rustup target add "$triple" || cannot_run "rustup cannot get the standard library for $triple"
  CC=false cargo build --locked -p highwater --bin highwater --no-default-features --features cli --target "$triple" \
    --config "target.$triple.linker='rust-lld'" "${quickly[@]}"
  if [ "$1" = "$(uname -m)" ]; then "$target/$triple/debug/highwater" --version; fi
}

# The node for 64-bit ARM, with the main job and TLS under qemu-user, which has no io_uring.
aarch64() {
  local triple=aarch64-unknown-linux-gnu launcher=(qemu-aarch64 -L /usr/aarch64-linux-gnu) PATH=$PATH
  need aarch64-linux-gnu-gcc gcc-aarch64-linux-gnu
  [ -d /usr/aarch64-linux-gnu/include ] || install libc6-dev-arm64-cross
  need qemu-aarch64 qemu-user
  if ! rustup target add "$triple"; then
    [ -d "$target/rust" ] || from_conda "$target/rust" rust "rust-std-$triple"
    PATH=$target/rust/bin:$PATH
  fi
  cargo build --locked -p highwater --bin highwater --target "$triple" \
    --config "target.$triple.linker='aarch64-linux-gnu-gcc'" "${quickly[@]}"
  local built=$target/$triple/debug
  IS_BUILT=1 smoke
  grep -q 'falling back to epoll' "$work/node.log"
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=smoke -keyout "$work/key.pem" -out "$work/cert.pem" \
    -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE 2> /dev/null
  start_node --set "kafka.listeners={SSL: {addr: '127.0.0.1:9092', cert_file: '$work/cert.pem', key_file: '$work/key.pem'}}"
  kcat -C -b 127.0.0.1:9092 -X security.protocol=ssl -X "ssl.ca.location=$work/cert.pem" -X ssl.endpoint.identification.algorithm=none \
    -t smoke -p 0 -o beginning -e -q | cmp "$work/sent"
  echo "they came back over TLS too"
  stop_node
}
