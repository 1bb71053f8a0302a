#!/usr/bin/env bash
# Prints the oldest version of glibc with which the programs in a folder run.
# usage: glibc.sh FOLDER-OF-BINARIES
set -euo pipefail
readelf --version-info "$1/weave" "$1/weave-net" | grep -oE 'GLIBC_[0-9.]+' | cut -d_ -f2 | sort -V | tail -1
