#!/usr/bin/env bash
# Moves the line numbers of each program to the file PROGRAM.debug, because they are larger than the program. Backtraces have
# line numbers while that file is next to the program. Skips a program that has none.
#
# usage: [OBJCOPY=COMMAND] split-debug.sh PROGRAM...
set -euo pipefail
objcopy=${OBJCOPY:-objcopy}

for program in "$@"; do
    sections=$(readelf --sections --wide "$program")
    [[ $sections == *.debug_line* ]] || continue
    "$objcopy" --only-keep-debug "$program" "$program.debug"
    chmod 644 "$program.debug"
    "$objcopy" --strip-debug --add-gnu-debuglink="$program.debug" "$program"
done
