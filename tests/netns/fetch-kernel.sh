#!/usr/bin/env bash
# Downloads QEMU and the kernel of Debian 13 for amd64 into a cache folder outside the clone. Does nothing if they are
# there already. Takes half a minute and 270 MB.
#
# usage: fetch-kernel.sh [FOLDER]     default: ${XDG_CACHE_HOME:-$HOME/.cache}/weave-kernel-trixie
#
# Creates FOLDER/root with the packages, and FOLDER/initrd with the kernel's network modules.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C DEBIAN_FRONTEND=noninteractive
. "$(dirname "${BASH_SOURCE[0]}")/debian.sh"

[ "$(uname -m)" = x86_64 ] || exit 0
open_cache weave-kernel-trixie "$@"
unpack trixie "$cache" qemu-system-x86 linux-image-cloud-amd64
mkdir "$cache/initrd"
cd "$cache/root/usr"
cp -r --parents lib/modules/*/kernel/{net/{802,llc,bridge,netfilter,ipv4,ipv6},drivers/net/{tun*,veth*,vxlan},lib} ../../initrd
cd ../../initrd
find . -name '*.xz' -exec busybox unxz {} +
busybox depmod -b . "$(ls lib/modules)"
touch ../complete
