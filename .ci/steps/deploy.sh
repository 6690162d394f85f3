# The product as it is deployed.

# The files in tuning/. promtool is only unpacked, because the package that holds it in Debian 12 starts a server.
deploy() {
  build
  local folder=$target/deploy
  need dpkg-shlibdeps dpkg-dev
  need systemd-analyze systemd
  need socat socat
  install libseccomp2
  python3 -m venv "$folder"
  "$folder/bin/pip" install --quiet --disable-pip-version-check --no-compile kubernetes-validate==1.37.0
  if [ ! -x "$folder/usr/bin/promtool" ]; then
    (cd "$work" && { apt-get download -qq promtool 2> /dev/null || apt-get download -qq prometheus; })
    dpkg-deb --extract "$work"/prom*.deb "$folder"
  fi
  PATH=$folder/usr/bin:$PATH "$folder/bin/python" -B tests/live/deploy.py "$built/highwater"
  "$folder/bin/python" -B tests/live/image.py "$built/highwater"
  if [ ! -x "$target/kubernetes/bin/helm" ]; then
    from_conda "$target/kubernetes" kubernetes-helm=4.2 kubernetes-{client,server}=1.34 etcd
  fi
  PATH=$target/kubernetes/bin:$PATH "$folder/bin/python" -B tests/live/chart.py "$built/highwater"
  PATH=$target/kubernetes/bin:$PATH "$folder/bin/python" -B tests/live/installs.py "$built/highwater"
}

# The files of `.ci/package`, with the image in a real container engine, alone and as the three nodes of the Compose file.
podman() {
  install podman runc netavark aardvark-dns iptables debootstrap podman-compose dpkg-dev
  build
  # The test has no network, and the list of licences reads the crates of every platform.
  cargo fetch --locked
  as_root python3 -B tests/live/podman.py "$built/highwater" "$target/podman"
}

# A pinned node with its defaults on Debian's kernel with 8 cores, on the file system $1.
guest() {
  build
  tests/guest/run.sh "$built/highwater" "$1"
}
