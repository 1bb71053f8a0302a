#!/usr/bin/env bash
# Runs a command that creates network namespaces. Without root, it runs as the root of a new user namespace, with its own /run.
#
# usage: as-root.sh COMMAND ARGUMENT...
set -euo pipefail
export PATH=$PATH:/usr/sbin:/sbin

if [ "$EUID" = 0 ]; then
    exec "$@"
fi
# All agents end with the PID namespace, even if the command is killed.
exec unshare --map-root-user --net --pid --mount-proc --kill-child \
    bash -ec 'trap "exit 130" INT; mount -t tmpfs tmpfs /run; "$@"' bash "$@"
