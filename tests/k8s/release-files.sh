#!/usr/bin/env bash
# Writes the files that install a release of weave in a cluster:
#   FOLDER/release.tar                  its image
#   FOLDER/root                         the files of that image
#   FOLDER/deploy/chart                 its chart
#   FOLDER/deploy/weave-daemonset.yaml  its manifest
#
# usage: release-files.sh FOLDER RELEASE
set -euo pipefail
folder=$1 release=$2
clone=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
commit=$(cat "$clone/tests/releases/$release/commit.txt")

git -c safe.directory="$clone" -C "$clone" archive "$commit" deploy/chart deploy/weave-daemonset.yaml | tar -x -C "$folder"
"$clone/deploy/image/root.sh" "${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/weave-releases/$release" "$folder/root"
"$clone/deploy/image/archive.sh" "$folder/release.tar" "weave-net:$release" "$folder/root" -- /usr/bin/weave
