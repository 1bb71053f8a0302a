#!/usr/bin/env bash
# Prints the licence texts of all that is linked into weave and weave-net. MIT and BSD licences demand them in every copy.
# Each text is printed once, below the names of the parts that have it.
set -euo pipefail
export LC_ALL=C
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

declare -A folders parts
texts=()

# Records that part $1 has the text in file $2.
add() {
    local sum
    sum=$(sha256sum < "$2")
    [ -n "${parts[$sum]:-}" ] || texts+=("$2")
    parts[$sum]+=$1$'\n'
}

manifests=$(cargo metadata --locked --format-version 1 | jq -r '.packages[] | select(.source) | "\(.name) \(.version)|\(.manifest_path)"')
while IFS='|' read -r crate manifest; do folders[$crate]=${manifest%/*}; done <<< "$manifests"

add weave LICENSE
add "the standard library of Rust" LICENSE
crates=$(deploy/release/crates.sh)
while IFS='|' read -r name version licence; do
    folder=${folders[$name $version]:-}
    # The crates of this repository have no folder in the registry.
    [ -n "$folder" ] || continue
    files=$(find "$folder" -type f -regextype egrep -iregex '.*/(licen[cs]e|copying|copyright|notice)[^/]*' ! -name '*.rs' | sort)
    if [ -z "$files" ]; then
        # This licence names no authors, so its text is the same for all.
        [[ $licence == *Apache-2.0* && $licence != *AND* ]] || { echo "$name $version has no text of its licence $licence" >&2; exit 1; }
        files=LICENSE
    fi
    while read -r file; do add "$name $version ($licence)" "$file"; done <<< "$files"
done <<< "$crates"
for file in /usr/share/doc/libc6/copyright /usr/share/common-licenses/LGPL-2.1; do
    add "the GNU C library, in weave-net" "$file"
done

for text in "${texts[@]}"; do
    printf '================\n%s================\n\n' "${parts[$(sha256sum < "$text")]}"
    cat "$text"
    echo
done
