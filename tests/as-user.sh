#!/usr/bin/env bash
# Runs a step of the build. Under sudo, it runs as the user who called sudo and with that user's Rust, so that root owns no file in
# `target` or in `~/.cargo`.
#
# usage: as-user.sh COMMAND ARGUMENT...
set -euo pipefail

if [ "$EUID" != 0 ] || [ "${SUDO_UID:-0}" = 0 ]; then
    exec "$@"
fi

home=$(getent passwd "$SUDO_UID" | cut -d: -f6)
path=${CARGO_HOME:-$home/.cargo}/bin:$PATH
as_user=(setpriv --reuid="$SUDO_UID" --regid="$SUDO_GID" --init-groups env HOME="$home" USER="$SUDO_USER" PATH="$path")
sources=$(dirname "${BASH_SOURCE[0]}")/..

if "${as_user[@]}" test -w "$sources" && "${as_user[@]}" sh -c 'command -v cargo' > /dev/null; then
    exec "${as_user[@]}" "$@"
fi
# The user cannot build here, so root does. It borrows the user's compiler if it has none.
if ! command -v cargo > /dev/null; then
    export PATH=$path RUSTUP_HOME=${RUSTUP_HOME:-$home/.rustup}
fi
exec "$@"
