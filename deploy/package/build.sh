#!/usr/bin/env bash
# Builds the Debian package from the programs in a folder. The same input gives the same bytes.
# usage: build.sh FOLDER-OF-BINARIES ARCHIVE VERSION [MACHINE]      MACHINE is the type that the binaries are for, like aarch64
set -euo pipefail
umask 022
export LC_ALL=C SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-0}

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
binaries=$1 archive=$2 version=$3 machine=${4:-$(uname -m)}
architecture=$(sed 's/x86_64/amd64/; s/aarch64/arm64/' <<< "$machine")
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"

for binary in weave weave-net; do
    [ -x "$binaries/$binary" ] || { echo "$binaries/$binary is missing: run \`make build\`" >&2; exit 1; }
    install -D -s --strip-program="$machine-linux-gnu-strip" "$binaries/$binary" "$root/usr/bin/$binary"
done

# Writes standard input to a file of the package.
file() { install -D -m "${2:-644}" /dev/stdin "$root/$1"; }

run=()
[ "$machine" = "$(uname -m)" ] || run=("qemu-$machine" -L "/usr/$machine-linux-gnu")
completion() { "${run[@]}" "$binaries/weave" completion "$1"; }
completion bash | file usr/share/bash-completion/completions/weave
completion zsh | file usr/share/zsh/vendor-completions/_weave
completion fish | file usr/share/fish/vendor_completions.d/weave.fish

sed 's#=\(.*\)/usr/local/bin/#=\1/usr/bin/#' "$here/../weave.service" | file usr/lib/systemd/system/weave.service
file usr/bin/kubectl-weave 755 < "$here/../kubectl-weave"
file usr/share/weave/weave.env < "$here/weave.env"
gzip -9n < "$here/../../CHANGELOG.md" | file usr/share/doc/weave/changelog.gz
file usr/share/doc/weave/copyright < "$here/copyright"
# `make release` writes this file.
[ ! -e "$binaries/LICENSES.txt" ] || gzip -9n < "$binaries/LICENSES.txt" | file usr/share/doc/weave/LICENSES.txt.gz

libc=$(readelf -V "$root/usr/bin/weave" | grep -oE 'GLIBC_[0-9.]+' | sort -uV | tail -1)
file DEBIAN/control << EOF
Package: weave
Version: $version
Architecture: $architecture
Maintainer: the weave developers
Section: net
Priority: optional
Installed-Size: $(find "$root" -type f -printf '%s\n' | awk '{ sum += $1 } END { print int((sum + 1023) / 1024) }')
Depends: libc6 (>= ${libc#GLIBC_}), libgcc-s1
Recommends: iptables
Conflicts: texlive-binaries
Suggests: containernetworking-plugins
Description: network for containers on many machines
 Every container gets its own IP address and reaches all others, on whichever
 machine they run. One agent per machine does this, without a database or any
 other server.
EOF
for script in postinst prerm postrm; do file DEBIAN/$script 755 < "$here/$script"; done

find "$root" -exec touch -h -d "@$SOURCE_DATE_EPOCH" {} +
dpkg-deb --root-owner-group --build "$root" "$archive" > /dev/null
