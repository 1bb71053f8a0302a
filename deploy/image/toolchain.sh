#!/usr/bin/env bash
# Installs the tools with which the Dockerfile builds for one architecture. Writes the compilers' name for it to FILE.
# usage: toolchain.sh amd64|arm64 FILE
set -euo pipefail

architecture=$1
file=$2
case $architecture in
    amd64) machine=x86_64 ;;
    arm64) machine=aarch64 ;;
    *) echo "weave has no image for the architecture \"$architecture\": use --platform linux/amd64 or linux/arm64" >&2; exit 1 ;;
esac

packages=(jq)
if [ "$architecture" != "$(dpkg --print-architecture)" ]; then
    packages+=("gcc-${machine/_/-}-linux-gnu" "libc6-dev-$architecture-cross")
    rustup target add "$machine-unknown-linux-gnu"
fi
apt-get -qq update
apt-get -qq install -y --no-install-recommends "${packages[@]}"
echo "$machine" > "$file"
