#!/usr/bin/env bash
# Runs the tests of `cargo test` for the crates that have a file which differs from a commit.
#
# usage: test-changed.sh [COMMIT]     default: HEAD
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Prints the name of the package to which a file belongs, or nothing.
package_of() {
    local folder
    folder=$(dirname "$1")
    while [ ! -e "$folder/Cargo.toml" ]; do folder=$(dirname "$folder"); done
    [[ $folder == */fuzz ]] || sed -n '/^\[package\]/,/^$/ s/^name = "\(.*\)"/\1/p' "$folder/Cargo.toml"
}

files=$(git diff --name-only "${1:-HEAD}" -- && git ls-files --others --exclude-standard)
packages=$(while read -r file; do package_of "$file"; done <<< "$files" | sort -u)
if [ -z "$packages" ]; then
    echo "no crate differs from ${1:-HEAD}; \`make check BASE=COMMIT\` compares with another commit"
else
    # weave-agent has no tests. It selects the features of the whole workspace, so that cargo compiles no dependency again.
    xargs printf -- '--package=%s\n' weave-agent <<< "$packages" |
        xargs tests/with-tool.sh cargo-nextest nextest run --locked --tests --no-tests=pass
fi
