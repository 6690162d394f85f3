# Installs what the steps need.

as_root() {
  if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo -n "$@"; fi
}

apt_get() {
  if ! command -v apt-get > /dev/null; then
    echo "there is no apt-get to $*: do that by other means, and run this again" >&2
    return 1
  fi
  if [ ! -e "$work/apt-updated" ]; then
    # A source that is out of reach matters only if a package is then missing.
    as_root apt-get update -qq || true
    touch "$work/apt-updated"
  fi
  as_root env DEBIAN_FRONTEND=noninteractive apt-get -y -qq "$@" > /dev/null
}

install() {
  apt_get install --no-install-recommends "$@"
}

# Installs the Debian packages whose commands are missing: `need COMMAND PACKAGE [COMMAND PACKAGE]...`.
need() {
  local missing=()
  while [ $# -gt 0 ]; do
    command -v "$1" > /dev/null || missing+=("$2")
    shift 2
  done
  [ ${#missing[@]} -eq 0 ] || install "${missing[@]}"
}

# Installs programs that Debian lacks: `from_conda FOLDER PACKAGE...`. Only steps of a release use it.
from_conda() {
  if ! command -v micromamba > /dev/null; then
    echo "there is no micromamba to install ${*:2} with: install it and run this again" >&2
    return 1
  fi
  micromamba create -y -q -p "$1" -c conda-forge "${@:2}"
}

# Debian 12's Go is too old for the clients, but it can fetch a newer one, which is published as a module.
need_go() {
  need go golang-go
  local version=1.26.8 module
  if [ "$(go env GOVERSION | grep -oP '^go1\.\K\d+')" -ge "$(cut -d . -f 2 <<< "$version")" ]; then return; fi
  module=golang.org/toolchain@v0.0.1-go$version.linux-$(go env GOARCH)
  (cd "$work" && go mod download "$module")
  cp -r --no-preserve=mode "$(go env GOMODCACHE)/$module" "$work/go"
  chmod -R +x "$work"/go/{bin,pkg/tool}
  # A module cannot hold other modules, so their files have another name.
  find "$work/go" -name _go.mod -exec sh -c 'cp "$1" "${1%_go.mod}go.mod"' sh {} \;
  rm -rf "$target/go"
  mv "$work/go" "$target/go"
  hash -r
}

# Installing the package would start a server.
need_mosquitto() {
  if command -v mosquitto > /dev/null; then return; fi
  (cd "$work" && apt_get download mosquitto)
  apt_get satisfy --no-install-recommends "$(dpkg-deb --field "$work"/mosquitto_*.deb Depends)"
  dpkg-deb --extract "$work"/mosquitto_*.deb "$work/mosquitto"
  PATH=$PATH:$work/mosquitto/usr/sbin
}

# All that `.ci/run` needs beside Rust. The steps of a release install the rest themselves.
tools() {
  need gcc gcc make make git git update-ca-certificates ca-certificates python3 python3 kcat kcat openssl openssl \
    node nodejs npm npm javac default-jdk-headless mvn maven mosquitto_pub mosquitto-clients shellcheck shellcheck \
    mkfs.ext4 e2fsprogs mkfs.btrfs btrfs-progs mkfs.xfs xfsprogs mount mount ip iproute2 fallocate util-linux
  [ -e /usr/include/stdio.h ] || install libc6-dev
  python3 -c 'import ensurepip' 2> /dev/null || install python3-venv
  need_go
  if ! cargo fmt --version > /dev/null 2>&1; then rustup component add rustfmt; fi
  if ! cargo clippy --version > /dev/null 2>&1; then rustup component add clippy; fi
  tests/live/clients/venv.sh "$target/live-clients/venv"
  local processor
  processor=$(sed -n '/^model name/{s/.*: //p;q}' /proc/cpuinfo)
  echo "$(cargo --version), $(go env GOVERSION), node $(node --version), $(python3 --version)"
  echo "$(nproc) cores of ${processor:-an unnamed processor}, Linux $(uname -r)"
}
