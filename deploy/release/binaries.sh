#!/usr/bin/env bash
# Builds the release binaries for one architecture. The same commit and compilers give the same bytes in every folder.
# usage: binaries.sh x86_64|aarch64 FOLDER
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

machine=$1 folder=$2
target=$machine-unknown-linux-gnu
# Build scripts use the linker of this machine's architecture. Both are set, so that both builds share the compiled scripts.
export CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER=x86_64-linux-gnu-gcc
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc

# For the archive with the line numbers of backtraces.
export CARGO_PROFILE_RELEASE_DEBUG=line-tables-only

# Paths of this machine must not get into the binaries.
flags="--remap-path-prefix=$PWD=/weave --remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=/cargo"
flags+=" --remap-path-prefix=$(rustc --print sysroot)=/rust"
# Cargo names the folder of the crates after the registry, which may be a mirror. The last prefix that matches counts.
for sources in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*; do
    flags+=" --remap-path-prefix=$sources=/crates"
done

RUSTFLAGS=$flags cargo build --locked --release --target "$target" -p weave-agent
# The CNI plugin runs on the host, which may have another C library. So it is linked statically.
RUSTFLAGS="$flags -C target-feature=+crt-static" cargo build --locked --release --target "$target" -p weave-cni
mkdir -p "$folder"
cp "target/$target/release/weave" "target/$target/release/weave-net" "$folder/"
OBJCOPY=$machine-linux-gnu-objcopy deploy/split-debug.sh "$folder/weave" "$folder/weave-net"
"$machine-linux-gnu-strip" "$folder/weave" "$folder/weave-net"
