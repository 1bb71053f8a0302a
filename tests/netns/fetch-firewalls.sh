#!/usr/bin/env bash
# Downloads firewalld and ufw of Debian 13 into a cache folder outside the clone. Does nothing if they are there already.
#
# usage: fetch-firewalls.sh [FOLDER]     default: ${XDG_CACHE_HOME:-$HOME/.cache}/weave-firewalls-trixie
#
# Creates FOLDER/root/usr. The tests mount it over /usr in their own mount namespace.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C DEBIAN_FRONTEND=noninteractive
. "$(dirname "${BASH_SOURCE[0]}")/debian.sh"

open_cache weave-firewalls-trixie "$@"
unpack trixie "$cache" firewalld ufw nftables netbase udev systemd dbus bash dash coreutils grep sed mount util-linux
root=$cache/root
# The following steps replace the scripts that dpkg runs at an installation.
for program in ip{,6}tables; do
    for suffix in "" -save -restore; do ln -s "$program-nft$suffix" "$root/usr/sbin/$program$suffix"; done
done
cp "$root"/usr/share/ufw/{iptables/*.rules,ufw.conf} "$root/etc/ufw"
# The tests copy these files to their own /etc.
mkdir "$root/usr/etc"
cp -a "$root"/etc/{default,firewalld,ufw,protocols,services} "$root/usr/etc"
touch "$cache/complete"
