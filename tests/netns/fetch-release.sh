#!/usr/bin/env bash
# Builds the programs of a release from the clone's history into a cache folder outside the clone. The tests run them next
# to today's programs. Does nothing if they are there already.
#
# usage: fetch-release.sh [COMMIT]     default: the last release
#
# Creates weave and weave-net in ${XDG_CACHE_HOME:-$HOME/.cache}/weave-releases/COMMIT. They are development builds.
# Run it after `cargo build --workspace --bins --tests`: it then compiles only weave's own crates.
set -euo pipefail

# src/program.rs names the same commit.
commit=${1:-a583988}
clone=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
cache=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/weave-releases
compiled=${CARGO_TARGET_DIR:-$clone/target}/debug
fail() { echo "fetch-release: $*" >&2; exit 1; }

mkdir -p "$cache"
exec 9> "$cache/lock"
flock 9
[ -x "$cache/$commit/weave" ] && [ -x "$cache/$commit/weave-net" ] && exit 0
# With sudo, the clone belongs to another user.
in_clone() { git -c safe.directory="$clone" -C "$clone" "$@"; }
in_clone cat-file -e "$commit^{commit}" 2> /dev/null ||
    fail "the history of $clone lacks the release $commit; in a shallow clone, run: git fetch --unshallow"

work=$cache/build
trap 'rm -rf "$work"' EXIT
rm -rf "$work"
mkdir -p "$work/programs"
in_clone archive "$commit" | tar -x -C "$work"
"$clone/tests/copy-dependencies.sh" "$compiled" "$work/target/debug"

# There are no examples. The flag selects the same features of dependencies as `--tests`, without building tests.
# The copied aws-lc was built with the variable of .cargo/config.toml, which the release lacks.
cd "$work"
AWS_LC_SYS_NO_JITTER_ENTROPY=1 CARGO_INCREMENTAL=0 CARGO_BUILD_BUILD_DIR=$work/target \
    cargo build --locked --target-dir target --workspace --bin weave --bin weave-net --examples
mv target/debug/weave target/debug/weave-net programs/
rm -rf "${cache:?}/$commit"
mv programs "$cache/$commit"
