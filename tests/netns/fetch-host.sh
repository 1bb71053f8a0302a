#!/usr/bin/env bash
# Downloads a Debian 13 that can boot, with Docker, podman and ufw, into a cache folder outside the clone. Does nothing if it is there
# already. Takes half a minute and 600 MB.
#
# usage: fetch-host.sh [FOLDER]     default: ${XDG_CACHE_HOME:-$HOME/.cache}/weave-host-trixie
#
# Creates FOLDER/root. The tests start its systemd on a copy. The services of Docker, podman and ufw are not enabled.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C DEBIAN_FRONTEND=noninteractive
. "$(dirname "${BASH_SOURCE[0]}")/debian.sh"

open_cache weave-host-trixie "$@"
unpack trixie "$cache" base-files bash dash coreutils diffutils findutils grep sed mount util-linux libc-bin dpkg netbase iproute2 procps \
    systemd dbus docker.io docker-cli podman aardvark-dns runc nftables ufw
cd "$cache/root"

# The following steps replace the scripts that dpkg runs at an installation.
for program in ip{,6}tables; do
    for suffix in "" -save -restore; do ln -s "$program-nft$suffix" "usr/sbin/$program$suffix"; done
done
cp usr/share/ufw/{iptables/*.rules,ufw.conf} etc/ufw
rm -rf var/run && ln -s ../run var/run
systemd_tool() { chroot . "systemd-$1" "${@:2}" > /dev/null 2>&1 || fail "systemd-$1 has failed"; }
systemd_tool sysusers --inline 'u root 0 - /root' 'u messagebus' 'g docker'
# dpkg does not know of the unpacked packages.
echo force-depends > etc/dpkg/dpkg.cfg.d/unpacked

# A node shares its kernel with the machine. So of the units that run at every boot, it keeps only those that leave the kernel alone.
find usr/lib/systemd/system/*.wants -type l ! -name 'dbus.*' ! -name 'systemd-journald*' ! -name systemd-journal-flush.service -delete
find usr/lib/systemd/system-generators -mindepth 1 ! -name 'podman-*' -delete
mkdir -p packages var/log/journal
touch "$cache/complete"
