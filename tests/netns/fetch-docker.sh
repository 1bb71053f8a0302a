#!/usr/bin/env bash
# Downloads Docker and Compose of Debian unstable, with all that they need, into a cache folder outside the clone. Does nothing if they
# are there already. Docker 28 has other firewall rules than the Docker 26 of fetch-runtimes.sh.
#
# usage: fetch-docker.sh [FOLDER]     default: ${XDG_CACHE_HOME:-$HOME/.cache}/weave-docker-sid
#
# Creates FOLDER/root/usr. The tests mount it over /usr in their own mount namespace.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C DEBIAN_FRONTEND=noninteractive
. "$(dirname "${BASH_SOURCE[0]}")/debian.sh"

open_cache weave-docker-sid "$@"
unpack sid "$cache" docker.io docker-cli docker-compose runc iptables coreutils procps
# Debian's package creates these links when it is installed.
for name in iptables ip6tables; do ln -s xtables-nft-multi "$cache/root/usr/sbin/$name"; done
touch "$cache/complete"
