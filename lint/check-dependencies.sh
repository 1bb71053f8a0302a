#!/usr/bin/env bash
# Checks the dependencies with cargo-deny, as deny.toml says.
# Checks advisories only if cargo-deny has a database: `cargo deny fetch db` downloads or updates it.
#
# usage: check-dependencies.sh
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

checks=(bans licenses sources)
databases=${CARGO_HOME:-${HOME:-/root}/.cargo}/advisory-dbs
if compgen -G "$databases/*/crates" > /dev/null; then
    checks+=(advisories)
else
    echo "advisories are not checked: $databases has no database; \`tests/with-tool.sh cargo-deny fetch db\` downloads one"
fi
cargo fetch --locked --quiet
tests/with-tool.sh cargo-deny --locked check --disable-fetch --hide-inclusion-graph --allow duplicate "${checks[@]}"

# tests/test-changed.sh relies on this.
features() { cargo tree --locked --prefix none --format '{p} {f}' "$@" | sed 's/ (\*)$//' | sort -u; }
differing=$(comm -23 <(features --package weave-agent) <(features --workspace))
if [ -n "$differing" ]; then
    printf 'these crates have more features in the workspace; add them in agent/Cargo.toml:\n%s\n' "$differing" >&2
    exit 1
fi
