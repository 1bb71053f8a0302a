#!/usr/bin/env bash
# Downloads the system of a cluster's node from Debian unstable into a cache folder outside the clone: containerd 2, etcd, a
# registry, and the programs that kubelet and kube-proxy call. Does nothing if they are there already.
#
# usage: fetch-node.sh
#
# Prints the folder that the tests mount over /usr in their own mount namespace.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C DEBIAN_FRONTEND=noninteractive
# shellcheck source=tests/netns/debian.sh
. "$(dirname "${BASH_SOURCE[0]}")/../netns/debian.sh"

cache=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/weave-node-sid
echo "$cache/root/usr"
open_cache "" "$cache"
unpack sid "$cache" containerd runc containernetworking-plugins etcd-server docker-registry \
    iptables nftables conntrack ipset iproute2 bash dash coreutils grep mount util-linux procps
# Debian's package creates these links when it is installed.
for name in {iptables,ip6tables}{,-save,-restore}; do ln -s xtables-nft-multi "$cache/root/usr/sbin/$name"; done
touch "$cache/complete"
