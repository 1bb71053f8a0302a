#!/usr/bin/env bash
# Compiles the BPF programs. The objects are the same on each machine, but differ between versions of clang.
#
# usage: compile-bpf.sh [--check]     --check fails if the objects do not come from their sources
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

# Version 3 would put 32-bit registers on the stack. Without CAP_PERFMON, older verifiers refuse to overwrite these.
compile() {
    clang-14 -target bpfel -mcpu=v2 -O2 -fno-ident -fno-addrsig -Wall -Wextra -Werror \
        -I "/usr/include/$(cc -dumpmachine)" -c "$1" -o -
}

for source in */bpf/*.c; do
    object=${source%.c}.o
    if [ "${1:-}" != --check ]; then
        compile "$source" > "$object"
        continue
    fi
    # An error of the compiler ends the script here.
    fresh=$(compile "$source" | sha256sum)
    if [ "$fresh" != "$(sha256sum < "$object")" ]; then
        echo "$object does not come from $source: run make bpf" >&2
        exit 1
    fi
done
