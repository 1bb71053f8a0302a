#!/usr/bin/env bash
# Runs rustc, and fails if the crate's optimised MIR has a call that rustc may translate wrongly. `.ci/run` and
# `make build CHECK_MIR=1` build the programs through it.
#
# rustc passes the arguments of a closure as one tuple, and lets the closure change large ones in place. That is wrong if the
# tuple is used again (rust-lang/rust#155241), which MIR shows as `copy`. The optimiser does that when two calls have equal
# arguments. The second call then gets what the first one has left, or memory that is already freed. References and numbers are
# safe, because they are passed in registers.
#
# To mend such a call, replace the closure by a function.
#
# usage: rustc.sh RUSTC ARGUMENT...
set -euo pipefail

# Cargo also asks for versions and file names.
[[ " $* " == *" --emit="* ]] || exec "$@"
# Only weave's own crates can be mended here.
[[ ${CARGO_PKG_NAME:-weave} == weave* ]] || exec "$@"

mir=$(mktemp)
trap 'rm -f "$mir"' EXIT
"$@" --emit=mir="$mir"

grep -q '^fn ' "$mir" || { echo "error: the MIR has no functions" >&2; exit 1; }
call='Fn(Mut|Once)?<\('
in_register='(&[^,]+|bool|char|[iuf](8|16|32|64|size))'
shared=$(grep -E "$call.*\)>>::(async_)?call(_mut|_once)?\(.*, copy " "$mir" | grep -vE "$call($in_register,? ?)*\)>>::" || true)
[ -z "$shared" ] || { printf 'error: the arguments of a closure may be shared; see %s\n%s\n' "$0" "$shared" >&2; exit 1; }
