#!/usr/bin/env bash
# Runs README's two commands in a fresh root of Debian testing: tests/live/fresh_debian.sh MIRROR RUST INPUT FOLDER
#
# The root has Debian's minimal base, gcc with its C library, git, and the toolchain in the folder RUST. The commands run as an
# ordinary user, and their network has only loopback. INPUT holds a clone in `highwater` and its dependencies in `vendor`.
# The root is made in FOLDER, and removed at the end. Needs root, debootstrap, ip and kcat.
set -euo pipefail
mirror=$1 rust=$2 input=$3 folder=$4
user=1000:1000
home=/home/user

make_root() {
  debootstrap --variant=minbase --include=gcc,libc6-dev,git testing "$root" "$mirror" > "$root.log" 2>&1 || { tail "$root.log"; return 1; }
  mkdir -p "$root/opt/rust" "$root$home/.cargo"
  cp -a "$input"/{highwater,vendor} "$root$home"
  cat > "$root$home/.cargo/config.toml" << END
source.crates-io.replace-with = "vendor"
source.vendor.directory = "$home/vendor"
END
  chown -R "$user" "$root$home"
}

# Replaces this shell with a command of the user: `exec_inside FOLDER_OF_THE_CHECKOUT COMMAND...`.
exec_inside() {
  exec chroot --userspec="$user" "$root" env --ignore-environment --chdir="$home/highwater/$1" \
    HOME="$home" PATH=/opt/rust/bin:/usr/bin "${@:2}"
}

run_tests() {
  # The settings of the build must also hold below the top of the checkout.
  # Some tests need root or further programs. The step `tests` runs them, so a release does not miss them here.
  (exec_inside docs cargo test) 2>&1 | sed -uE 's/SKIPPED, (no (file system|network|btrfs|openssl))/as expected, \1/'
}

serve_records() {
  local log=$root.log
  exec_inside . cargo run --release -p highwater > "$log" 2>&1 &
  local node=$!
  until grep -qw ready "$log"; do
    kill -0 "$node" || { cat "$log"; return 1; }
    sleep 1
  done
  tail "$log"
  seq 1 100000 | kcat -b 127.0.0.1:9092 -t hello -p 0 -P -X acks=all
  timeout 300 kcat -b 127.0.0.1:9092 -t hello -p 0 -C -e -q | cmp - <(seq 1 100000)
  kill -TERM "$node"
  wait "$node"
  echo "100,000 records came back"
}

# The script runs itself again as the first process of new namespaces. All mounts and processes end with those.
if [ $$ -ne 1 ]; then
  unshare=(unshare --net --pid --mount-proc --kill-child)
  if ! "${unshare[@]}" true; then
    echo "left out: README's commands on Debian testing, which need root with the right to make namespaces"
    exit
  fi
  own=$(mktemp -d "$folder/debian.XXXXXX")
  trap 'rm -rf --one-file-system "$own"' EXIT
  root=$own/root
  make_root
  "${unshare[@]}" "$0" "$mirror" "$rust" "$input" "$own"
  exit
fi

root=$folder/root
ip link set lo up
mount -t proc proc "$root/proc"
mount --rbind /sys "$root/sys"
mount --rbind /dev "$root/dev"
mount --bind -o ro "$rust" "$root/opt/rust"
(exec_inside . dpkg-query --show libc6 gcc)
run_tests
serve_records
