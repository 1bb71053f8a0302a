#!/usr/bin/env bash
# Checks the dependencies with cargo-deny, as deny.toml says. If cargo-deny is not on the PATH, installs it into a cache folder
# outside the clone. Checks advisories only if cargo-deny has a database: `cargo deny fetch db` downloads or updates it.
#
# usage: check-dependencies.sh
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=tests/netns/debian.sh
. tests/netns/debian.sh

version=0.19.0
folder=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/weave-cargo-deny-$version

# Runs in a subshell, because `open_cache` exits if the program is there already.
install_cargo_deny() (
    open_cache "" "$folder"
    if command -v micromamba > /dev/null && MAMBA_ROOT_PREFIX="$folder/conda" \
        micromamba create --yes --quiet --no-rc --channel conda-forge --name deny "cargo-deny=$version"; then
        install -D "$folder/conda/envs/deny/bin/cargo-deny" "$folder/bin/cargo-deny"
    else
        cargo install --locked --root "$folder" "cargo-deny@$version" ||
            fail "cannot install cargo-deny $version: put it on the PATH, or install micromamba"
    fi
    rm -rf "$folder/conda"
    touch "$folder/complete"
)

if ! command -v cargo-deny > /dev/null; then
    install_cargo_deny
    PATH=$folder/bin:$PATH
fi

checks=(bans licenses sources)
databases=${CARGO_HOME:-${HOME:-/root}/.cargo}/advisory-dbs
if compgen -G "$databases/*/crates" > /dev/null; then
    checks+=(advisories)
else
    echo "advisories are not checked: $databases has no database; \`$(command -v cargo-deny) fetch db\` downloads one"
fi
cargo fetch --locked --quiet
cargo-deny --locked check --disable-fetch --hide-inclusion-graph --allow duplicate "${checks[@]}"
