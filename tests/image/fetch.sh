#!/usr/bin/env bash
# Downloads what run.sh needs into a cache directory outside the clone, and prints its path. Does nothing more if it is complete.
#
#   builder/root/usr    Docker, buildx, a registry and qemu of Debian 13
#   base                the files of an image that stands in for rust:VERSION-bookworm. It has Debian 12 with its newest Rust, the
#                       standard library for both architectures, and a local apt repository
#
# usage: fetch.sh
set -euo pipefail
umask 022
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C DEBIAN_FRONTEND=noninteractive
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
# shellcheck source=tests/netns/debian.sh
. tests/netns/debian.sh

cache=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/weave-image-builder
echo "$cache"
exec >&2
# Other packages need a new cache.
stamp=$(cat tests/image/fetch.sh deploy/release/packages.sh | sha256sum | cut -c-16)
NEEDS=base/$stamp open_cache "" "$cache"
unpack trixie "$cache/builder" docker.io docker-cli docker-buildx docker-registry runc qemu-user \
    bash coreutils grep iproute2 sed tar util-linux zstd

case $(uname -m) in
    x86_64) foreign=arm64; compiler=gcc-aarch64-linux-gnu ;;
    aarch64) foreign=amd64; compiler=gcc-x86-64-linux-gnu ;;
    *) fail "needs an amd64 or arm64 machine" ;;
esac
base=$cache/base
url=$(mirror)
rm -rf "$base"
# In a mount namespace, an interrupted run leaves no mounts in the cache.
unshare --mount mmdebstrap --quiet --variant=apt --include=cargo-web,libc6-dev bookworm "$base" \
    "deb $url bookworm main" "deb ${url%/}-security bookworm-security main"

# The machine's apt downloads the packages, with its proxy and certificates, but with the sources and the state of the image.
export APT_CONFIG=$cache/apt.conf
cat > "$APT_CONFIG" << EOF
Dir::Etc::SourceList "$base/etc/apt/sources.list";
Dir::Etc::SourceParts "-";
Dir::Etc::TrustedParts "$base/etc/apt/trusted.gpg.d";
Dir::State::Lists "$cache/lists";
Dir::State::status "$base/var/lib/dpkg/status";
Dir::Cache "$cache/lists";
Dir::Cache::Archives "$base/repository";
APT::Sandbox::User "root";
EOF
mkdir -p "$cache/lists/partial" "$base/repository/partial"
deploy/release/packages.sh "$base/repository/image"
echo 'APT::Architectures { "amd64"; "arm64"; };' >> "$APT_CONFIG"
apt-get -qq update
apt-get -qq install -y --no-install-recommends --download-only jq "$compiler" "libc6-dev-$foreign-cross"
(cd "$base/repository" && dpkg-scanpackages --multiversion . > Packages)

# The foreign standard library is usable only after `rustup target add`, as in the real image.
(cd "$cache/lists" && apt-get -qq download "libstd-rust-web-dev:$foreign")
dpkg-deb -x "$cache"/lists/libstd-rust-web-dev_*.deb "$base/opt/std"
install /dev/stdin "$base/usr/local/bin/rustup" << 'EOF'
#!/bin/sh
[ "$1 $2" = "target add" ] && ln -s "/opt/std/usr/lib/rustlib/$3" /usr/lib/rustlib/
EOF

echo "deb [trusted=yes] copy:/repository ./" > "$base/etc/apt/sources.list"
rm -r "$cache/lists" "$APT_CONFIG"
touch "$base/$stamp" "$cache/complete"
