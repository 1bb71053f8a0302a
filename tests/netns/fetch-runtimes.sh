#!/usr/bin/env bash
# Downloads podman 5, Docker, Compose and gVisor of Debian 13, with all that they need, into a cache folder outside the clone. Does nothing if
# they are there already. Takes some seconds and 160 MB.
#
# usage: fetch-runtimes.sh [FOLDER]     default: ${XDG_CACHE_HOME:-$HOME/.cache}/weave-runtimes-trixie
#
# Creates FOLDER/root/usr. The tests mount it over /usr in their own mount namespace.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C DEBIAN_FRONTEND=noninteractive
. "$(dirname "${BASH_SOURCE[0]}")/debian.sh"

NEEDS=root/usr/lib/podman/aardvark-dns open_cache weave-runtimes-trixie "$@"
unpack trixie "$cache" podman aardvark-dns docker.io docker-cli docker-compose runc runsc containernetworking-plugins iptables coreutils procps
# Debian's package creates these links when it is installed.
for name in iptables ip6tables; do ln -s xtables-nft-multi "$cache/root/usr/sbin/$name"; done
touch "$cache/complete"
