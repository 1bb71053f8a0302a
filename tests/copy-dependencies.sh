#!/usr/bin/env bash
# Copies the compiled crates of other projects from one of cargo's folders, such as target/debug, so that another build of weave
# compiles only weave's own. The builds cannot share the folder: cargo gives weave's crates the same file names in every
# checkout, and would take those of one for those of the other.
#
# usage: copy-dependencies.sh FROM TO      copies nothing if FROM does not exist
set -euo pipefail
[ -d "$1/deps" ] || exit 0
mkdir -p "$2"
to=$(realpath "$2")
cd "$1"
# The lock is cargo's own: no build changes the files meanwhile.
flock .cargo-lock find .fingerprint build deps -mindepth 1 -maxdepth 1 \
    ! -name 'weave*' ! -name 'libweave*' \( -type d -o -name '*.*' \) ! -name '*.o' \
    -exec cp -a --reflink=auto --parents -t "$to" {} +
