#!/usr/bin/env bash
# Checks that rustc.sh refuses a program that this compiler translates wrongly. The format of MIR may change with every compiler.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
compile=(rustc --edition=2024 -C opt-level=3 -C panic=abort --crate-type bin --out-dir "$work" "$here/shared_argument.rs")

"${compile[@]}"
if "$work/shared_argument"; then
    echo "$(rustc --version) translates the sample correctly"
else
    ! "$here/rustc.sh" "${compile[@]}" --emit=link 2> "$work/errors" && grep -q 'may be shared' "$work/errors" && exit
    echo "rustc.sh does not find the fault in the sample" >&2
    exit 1
fi
