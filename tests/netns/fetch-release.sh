#!/usr/bin/env bash
# Builds the programs of a release from the clone's history into a cache folder outside the clone. The tests run them next
# to today's programs. Does nothing if they are there already.
#
# usage: fetch-release.sh VERSION
#
# Creates weave and weave-net in ${XDG_CACHE_HOME:-$HOME/.cache}/weave-releases/VERSION. They are development builds.
set -euo pipefail

version=$1
clone=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
commit=$(cat "$clone/tests/releases/$version/commit.txt")
cache=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/weave-releases
compiled=${CARGO_TARGET_DIR:-$clone/target}/debug
fail() { echo "fetch-release: $*" >&2; exit 1; }

mkdir -p "$cache"
exec 9> "$cache/lock"
flock 9
[ -x "$cache/$version/weave" ] && [ -x "$cache/$version/weave-net" ] && exit 0
# With sudo, the clone belongs to another user.
in_clone() { git -c safe.directory="$clone" -C "$clone" "$@"; }
in_clone cat-file -e "$commit^{commit}" 2> /dev/null ||
    fail "the history of $clone lacks $commit, the release $version; in a shallow clone, run: git fetch --unshallow"

# Under sudo, the user compiles, and cannot enter root's cache.
work=$clone/target/older-release
trap 'rm -rf "$work"' EXIT
rm -rf "$work"
mkdir -p "$work/programs"
in_clone archive "$commit" | tar -x -C "$work"

# With today's profile, the release can use the dependencies that today's tests need anyway.
sed -i '/^\[profile\./,$d' "$work/Cargo.toml"
sed -n '/^\[profile\.dev\]/,$p' "$clone/Cargo.toml" | sed '/^\[profile\.release\]/,$d' >> "$work/Cargo.toml"
"$clone/tests/copy-dependencies.sh" "$compiled" "$work/target/debug"

# An example selects the same features of dependencies as `--tests`, without building tests.
cd "$work"
chown -R --reference="$clone/target" .
CARGO_INCREMENTAL=0 CARGO_BUILD_BUILD_DIR=$work/target \
    "$clone/tests/as-user.sh" cargo build --locked --target-dir target --workspace --bin weave --bin weave-net --example many_peers
mv target/debug/weave target/debug/weave-net programs/
rm -rf "${cache:?}/$version"
mv programs "$cache/$version"
