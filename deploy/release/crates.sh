#!/usr/bin/env bash
# Prints NAME|VERSION|LICENCE for each crate that is linked into weave and weave-net. Procedural macros run only during the build.
set -euo pipefail
export LC_ALL=C
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

cargo tree --locked -p weave-agent -p weave-cni --edges normal,no-proc-macro --prefix none --no-dedupe \
    --target x86_64-unknown-linux-gnu --target aarch64-unknown-linux-gnu --format '{p}|{l}' |
    sed -nE 's/^([^ ]+) v([^ |]+)[^|]*\|(.*)$/\1|\2|\3/p' | sort -u
