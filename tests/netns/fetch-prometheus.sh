#!/usr/bin/env bash
# Downloads Debian's prometheus and promtool into a cache folder outside the clone, for the tests of the metrics. The package
# is not installed, because it would start a server on this machine. Takes some seconds and 100 MB.
#
# usage: fetch-prometheus.sh [FOLDER]     default: ${XDG_CACHE_HOME:-$HOME/.cache}/weave-prometheus
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C DEBIAN_FRONTEND=noninteractive

cache=${1:-${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/weave-prometheus}
fail() { echo "fetch-prometheus: $*" >&2; exit 1; }

mkdir -p "$cache"
exec 9> "$cache/lock"
flock 9
[ -x "$cache/prometheus" ] && [ -x "$cache/promtool" ] && exit 0
command -v apt-get dpkg-deb > /dev/null || fail "needs apt-get and dpkg-deb, or the programs prometheus and promtool in $cache"

work=$(mktemp -d "$cache/download.XXXXXX")
trap 'rm -rf "$work"' EXIT
cd "$work"
download() { apt-get -qq -o APT::Sandbox::User=root download "$1" < /dev/null; }
download prometheus 2> /dev/null || { apt-get -qq update < /dev/null && download prometheus; } || fail "cannot download the package prometheus"
dpkg-deb -x prometheus_*.deb root
# Since Debian 13, promtool has its own package.
if [ ! -e root/usr/bin/promtool ]; then
    download promtool || fail "cannot download the package promtool"
    dpkg-deb -x promtool_*.deb root
fi
mv root/usr/bin/prometheus root/usr/bin/promtool "$cache/"
"$cache/promtool" --version >&2
