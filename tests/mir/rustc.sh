#!/usr/bin/env bash
# Runs rustc, and fails if the crate's optimised MIR has a call that rustc may translate wrongly. `make test-mir` lets cargo
# run it for every crate of the workspace. The result is no usable program.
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
# A build script must run, and is no part of the program.
[[ " $* " != *" --crate-name build_script_build "* ]] || exec "$@"

mir=$(mktemp)
trap 'rm -f "$mir"' EXIT
# Other crates need a library. A program is not linked, because that takes long and would replace the one of `make build`.
[[ " $* " != *" --crate-type bin "* ]] || set -- "${@/#--emit=*/--emit=dep-info}"
"$@" --emit=mir="$mir" -C no-prepopulate-passes

grep -q '^fn ' "$mir" || { echo "error: the MIR has no functions" >&2; exit 1; }
call='Fn(Mut|Once)?<\('
in_register='(&[^,]+|bool|char|[iuf](8|16|32|64|size))'
shared=$(grep -E "$call.*\)>>::(async_)?call(_mut|_once)?\(.*, copy " "$mir" | grep -vE "$call($in_register,? ?)*\)>>::" || true)
[ -z "$shared" ] || { printf 'error: the arguments of a closure may be shared; see %s\n%s\n' "$0" "$shared" >&2; exit 1; }
