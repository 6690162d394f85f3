#!/usr/bin/env bash
# Packs a built program into a Debian package for this host's architecture, and prints the package's path.
#
#   cargo build --locked --profile dist -p highwater -p highwater-bench
#   tuning/debian/build.sh target/dist/highwater [FOLDER]
#
# Needs dpkg-dev, but not root. DEBFULLNAME and DEBEMAIL name the maintainer. If they lie beside the program, highwater-bench and
# THIRD-PARTY.txt, with the licences of the libraries, go into the package too.
set -euo pipefail
umask 022
if [ ! -f "${1:-}" ]; then
  echo "usage: build.sh PROGRAM [FOLDER]" >&2
  exit 2
fi
program=$(realpath -e "$1")
out=$(realpath -e "${2:-.}")
here=$(realpath "$(dirname "$0")")
version=$("$program" --version | cut -d ' ' -f 2)
architecture=$(dpkg --print-architecture)
maintainer="${DEBFULLNAME:-Local build} <${DEBEMAIL:-root@localhost}>"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/debian/highwater
share=$root/usr/share

install -D -s "$program" "$root/usr/bin/highwater"
bench=$(dirname "$program")/highwater-bench
[ ! -f "$bench" ] || install -s "$bench" "$root/usr/bin"
install -D -m 644 -t "$root/etc/highwater" "$here/node.yaml"
install -D -m 644 -t "$root/lib/systemd/system" "$here/../highwater.service"
install -D -m 644 -t "$share/highwater" "$here"/../monitoring/* "$here/../seccomp.json"
install -D -m 644 "$here/../../LICENSE" "$share/doc/highwater/copyright"
notices=$(dirname "$program")/THIRD-PARTY.txt
[ ! -f "$notices" ] || install -m 644 "$notices" "$share/doc/highwater"
gzip -9n < "$here/../../CHANGELOG.md" > "$share/doc/highwater/NEWS.gz"
# A version without a revision makes a native package, whose changelog must have Debian's format.
gzip -9n > "$share/doc/highwater/changelog.gz" <<CHANGELOG
highwater ($version) unstable; urgency=medium

  * Release $version. Read /usr/share/doc/highwater/NEWS.gz before you upgrade:
    it says what you must do, what behaves differently, and what is new.
    Its links lead to the manual, which is in the release's tarball.

 -- $maintainer  $(date --utc --rfc-email --date="@${SOURCE_DATE_EPOCH:-$EPOCHSECONDS}")
CHANGELOG
install -D -t "$root/DEBIAN" "$here/postinst" "$here/prerm"
mkdir -p "$share"/{man/man1,bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d}
"$program" man "$share/man/man1" > /dev/null
gzip -9n "$share"/man/man1/*
"$program" completion bash > "$share/bash-completion/completions/highwater"
"$program" completion zsh > "$share/zsh/vendor-completions/_highwater"
"$program" completion fish > "$share/fish/vendor_completions.d/highwater.fish"

cd "$work"
touch debian/control
libraries=$(dpkg-shlibdeps -O "$root"/usr/bin/* | sed -n 's/^shlibs:Depends=/, /p')
echo /etc/highwater/node.yaml > "$root/DEBIAN/conffiles"
(cd "$root" && find lib usr -type f -exec md5sum {} + | sort -k 2 > DEBIAN/md5sums)
cat > "$root/DEBIAN/control" <<CONTROL
Package: highwater
Version: $version
Architecture: $architecture
Maintainer: $maintainer
Installed-Size: $(du -sk "$root" | cut -f 1)
Depends: adduser, procps$libraries
Section: net
Priority: optional
Description: replicated log that speaks Kafka's protocol
 A thread-per-core broker on io_uring or epoll. It needs Linux 5.15 or newer.
CONTROL
package=$out/highwater_${version}_$architecture.deb
dpkg-deb --root-owner-group --build "$root" "$package" >&2
echo "$package"
