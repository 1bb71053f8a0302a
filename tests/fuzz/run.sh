#!/usr/bin/env bash
# Builds a fuzz target with the stable compiler, and runs it.
#
# usage: run.sh TARGET [ARGUMENT…]     passes the arguments to libFuzzer; the name of a file repeats that input
#        run.sh --build TARGET         only prints the path of the program
set -euo pipefail

# Prints the path of the program.
build() (
    cd "$(dirname "${BASH_SOURCE[0]}")/../.."
    host=$(rustc --print host-tuple)
    # libFuzzer follows the coverage that these flags report. Only sanitizers would need a nightly compiler.
    flags=(-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-{level=4,inline-8bit-counters,pc-table,trace-compares})
    # Use the same versions of the dependencies as the product.
    [ tests/fuzz/Cargo.lock -nt Cargo.lock ] || cp Cargo.lock tests/fuzz
    # With `--target`, the flags do not apply to build scripts, which are linked without libFuzzer.
    RUSTFLAGS="${flags[*]}" cargo build --manifest-path tests/fuzz/Cargo.toml --target "$host" --target-dir target/fuzz --bin "$1" &&
        echo "$PWD/target/fuzz/$host/debug/$1"
)

if [ "${1:?name a fuzz target of tests/fuzz/src/bin}" = --build ]; then
    build "$2"
else
    program=$(build "$1")
    exec "$program" "${@:2}"
fi
