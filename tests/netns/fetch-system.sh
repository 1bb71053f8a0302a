#!/usr/bin/env bash
# Downloads udev, systemd-networkd, systemd-resolved and NetworkManager of Debian 13 into a cache folder outside the clone. Does nothing if
# they are there already. Takes some seconds and 150 MB.
#
# usage: fetch-system.sh [FOLDER]     default: ${XDG_CACHE_HOME:-$HOME/.cache}/weave-system-trixie
#
# Creates FOLDER/root/usr. The tests mount it over /usr in their own mount namespace.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C DEBIAN_FRONTEND=noninteractive
. "$(dirname "${BASH_SOURCE[0]}")/debian.sh"

NEEDS=root/usr/bin/resolvectl open_cache weave-system-trixie "$@"
unpack trixie "$cache" udev systemd systemd-resolved network-manager dbus libfaketime bash coreutils mount util-linux
touch "$cache/complete"
