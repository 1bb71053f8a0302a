#!/usr/bin/env bash
# Downloads QEMU and the kernels of Debian 12 and 13 for amd64 into a cache folder outside the clone. Does nothing if they are
# there already. Takes a minute and 400 MB.
#
# usage: fetch-kernel.sh [FOLDER]     default: ${XDG_CACHE_HOME:-$HOME/.cache}/weave-kernel-trixie
#
# Creates FOLDER/root with the packages, and FOLDER/initrd with the kernel's network modules. FOLDER/bookworm has the same for
# the kernel of Debian 12.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C DEBIAN_FRONTEND=noninteractive
. "$(dirname "${BASH_SOURCE[0]}")/debian.sh"

# Usage: copy_modules FOLDER PARENT     PARENT is the folder that has the kernel's lib/modules.
copy_modules() (
    mkdir "$1/initrd"
    cd "$2"
    cp -r --parents lib/modules/*/kernel/{net/{802,llc,bridge,netfilter,ipv4,ipv6},drivers/net/{tun*,veth*,vxlan},lib} "$1/initrd"
    cd "$1/initrd"
    find . -name '*.xz' -exec busybox unxz {} +
    busybox depmod -b . "$(ls lib/modules)"
)

[ "$(uname -m)" = x86_64 ] || exit 0
NEEDS=bookworm/initrd open_cache weave-kernel-trixie "$@"
cache=$(realpath "$cache")
unpack trixie "$cache" qemu-system-x86 linux-image-cloud-amd64
copy_modules "$cache" "$cache/root/usr"
unpack bookworm "$cache/bookworm" linux-image-cloud-amd64
copy_modules "$cache/bookworm" "$cache/bookworm/root"
touch "$cache/complete"
