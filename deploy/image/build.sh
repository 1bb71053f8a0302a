#!/usr/bin/env bash
# Builds weave's image for this machine's architecture, without a registry. deploy/image/Dockerfile and `make release`
# build it for amd64 and arm64.
# usage: build.sh FOLDER-OF-BINARIES ARCHIVE [NAME:TAG]
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
binaries=$1 archive=$2
version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$here/../../Cargo.toml" | head -1)
name=${3:-weave-net:$version}
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT

"$here/root.sh" "$binaries" "$root"
"$here/archive.sh" "$archive" "$name" "$root" -- /usr/bin/weave
echo "$archive: $name, $(du -b "$archive" | awk '{ printf "%.1f MB", $1 / 1e6 }')"
