#!/usr/bin/env bash
# Frees the disk space that a target of the Makefile needs on one of GitHub's runners. It removes preinstalled SDKs until the
# target fits, and fails if it does not fit without any of them.
#
# usage: free-disk.sh USR TARGET        USR is where the job's container has mounted the runner's /usr
#        free-disk.sh --check TARGET    removes nothing, and fails if the target may not fit on the smallest runner
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# GitHub promises 14 GB of free space.
readonly PROMISED_GIB=13
# Below /usr in the image ubuntu-24.04. Users report about 8 to 12, 6, 4 and 3 GB.
readonly SDKS=(local/lib/android local/.ghcup share/dotnet share/swift)
# GitHub does not promise the SDKs, so the jobs rely on only about half of their size.
readonly SDKS_GIB=11
# The container's image, which the runner pulls before the first step.
readonly IMAGE_GIB=2
# Debian's packages, the sources of the crates, and temporary files. tests/prerequisites.mk does not count them.
readonly TOOLS_GIB=3

fail() { echo "free-disk: $*" >&2; exit 1; }
free_gib() { df -Pk . | awk 'NR == 2 { print int($4 / 1024 / 1024) }'; }

[ $# = 2 ] || fail "usage: free-disk.sh USR|--check TARGET"
usr=$1 target=$2
needed_gib=$(MAKEFLAGS='' make --silent --no-print-directory disk-space GOALS="$target")
((needed_gib > 0)) || fail "tests/prerequisites.mk has no disk space for \`make $target\`: add disk=GIB to NEEDS_$target"
needed_gib=$((needed_gib + TOOLS_GIB))

if [ "$usr" = --check ]; then
    available_gib=$((PROMISED_GIB + SDKS_GIB - IMAGE_GIB))
    ((needed_gib <= available_gib)) || fail "\`make $target\` needs $needed_gib GiB, but a job has only $available_gib GiB: split the target"
    exit 0
fi

for sdk in "${SDKS[@]}"; do
    (($(free_gib) < needed_gib)) || break
    [ "${RUNNER_ENVIRONMENT:-}" = github-hosted ] || fail "\`make $target\` needs $needed_gib GiB, and only GitHub's own runners may lose their SDKs"
    echo "$(free_gib) GiB are free: removing /usr/$sdk"
    rm -rf "${usr:?}/$sdk"
done
(($(free_gib) >= needed_gib)) || fail "\`make $target\` needs $needed_gib GiB, but only $(free_gib) GiB are free: add directories to SDKS"
echo "\`make $target\` needs $needed_gib GiB, and $(free_gib) GiB are free"
