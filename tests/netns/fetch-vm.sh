#!/usr/bin/env bash
# Downloads QEMU, and a Debian 13 for virtual nodes, into a cache folder outside the clone. Does nothing if they are there already.
# Takes a minute and 600 MB.
#
# usage: fetch-vm.sh amd64|arm64 [FOLDER]     default: ${XDG_CACHE_HOME:-$HOME/.cache}/weave-vm-ARCHITECTURE
#
# Creates FOLDER/qemu/root with QEMU for this machine, and FOLDER/vmlinuz and FOLDER/root.cpio for the nodes.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C DEBIAN_FRONTEND=noninteractive
. "$(dirname "${BASH_SOURCE[0]}")/debian.sh"

case ${1:-} in
    amd64) qemu='qemu-system-x86' ;;
    arm64) qemu='qemu-system-arm' ;;
    *) fail "name the architecture of the nodes: amd64 or arm64" ;;
esac
NEEDS=has-ethtool open_cache "weave-vm-$1" "${@:2}"
cache=$(realpath "$cache")
unpack trixie "$cache/qemu" "$qemu"
ARCHITECTURE=$1 unpack trixie "$cache/node" "linux-image-cloud-$1" linux-sysctl-defaults busybox-static libgcc-s1 procps iproute2 \
    socat crun ethtool
cd "$cache/node/root"
mv boot/vmlinuz-* "$cache/vmlinuz"
rm -rf boot usr/share
# Debian's package base-files creates these links.
for folder in bin sbin lib lib64; do ln -s "usr/$folder" .; done
# The kernel loads its modules with busybox, which starts faster than kmod and needs no other index.
ln -sf ../bin/busybox usr/sbin/modprobe
find lib/modules/ -name '*.ko.xz' -exec busybox unxz {} +
busybox depmod -b . "$(ls lib/modules)"
find . | busybox cpio -o -H newc > "$cache/root.cpio"
rm -rf "$cache/node"
touch "$cache/has-ethtool" "$cache/complete"
