#!/usr/bin/env bash
# Downloads QEMU, and a Debian 13 for virtual nodes, into a cache folder outside the clone. Does nothing if they are there already.
# Takes a minute and 600 MB.
#
# usage: fetch-vm.sh amd64|arm64 [FOLDER]     default: ${XDG_CACHE_HOME:-$HOME/.cache}/weave-vm-ARCHITECTURE
#
# Creates FOLDER/qemu/root with QEMU for this machine, FOLDER/root.cpio for the nodes, and FOLDER/SUITE with a kernel and its modules.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C DEBIAN_FRONTEND=noninteractive
. "$(dirname "${BASH_SOURCE[0]}")/debian.sh"

case ${1:-} in
    amd64) qemu='qemu-system-x86' ;;
    arm64) qemu='qemu-system-arm' ;;
    *) fail "name the architecture of the nodes: amd64 or arm64" ;;
esac
NEEDS=has-ipvsadm open_cache "weave-vm-$1" "${@:2}"
cache=$(realpath "$cache")
rm -rf "${cache:?}"/*
unpack trixie "$cache/qemu" "$qemu"

# Usage: pack_kernel SUITE. Debian's smaller kernel for clouds lacks the drivers of most NICs.
pack_kernel() (
    unpack "$1" "$cache/kernel" "linux-image-$ARCHITECTURE"
    mkdir -p "$cache/$1" "$cache/modules/usr"
    cd "$cache/kernel/root"
    mv boot/vmlinuz-* "$cache/$1/vmlinuz"
    [ -d lib/modules ] || cd usr
    shopt -s nullglob
    cp -r --parents -t "$cache/modules/usr" lib/modules/*/modules.* lib/modules/*/kernel/{lib,crypto,arch/*/crypto}* \
        lib/modules/*/kernel/net/{802,llc,core,bridge,netfilter,ipv,sched,sctp,tls,xfrm}* \
        lib/modules/*/kernel/drivers/{virtio,dca,i2c/algos}* \
        lib/modules/*/kernel/drivers/net/{tun,dummy,veth,vxlan,bonding,net_failover,virtio,vmxnet3,ethernet/intel/{e1000,igb}}*
    cd "$cache/modules"
    find . -name '*.ko.xz' -exec busybox unxz {} +
    busybox depmod -b usr "$(ls usr/lib/modules)"
    find . | busybox cpio -o -H newc > "$cache/$1/modules.cpio"
    rm -rf "$cache/kernel" "$cache/modules"
)

ARCHITECTURE=$1
pack_kernel trixie
[ "$1" != amd64 ] || pack_kernel bookworm
unpack trixie "$cache/node" linux-sysctl-defaults busybox-static libgcc-s1 procps iproute2 socat crun ethtool ipvsadm nftables
cd "$cache/node/root"
rm -rf usr/share
# Debian's package base-files creates these links.
for folder in bin sbin lib lib64; do ln -s "usr/$folder" .; done
# The kernel loads its modules with busybox, which starts faster than kmod and needs no other index.
ln -sf ../bin/busybox usr/sbin/modprobe
find . | busybox cpio -o -H newc > "$cache/root.cpio"
rm -rf "$cache/node"
touch "$cache/has-ipvsadm" "$cache/complete"
