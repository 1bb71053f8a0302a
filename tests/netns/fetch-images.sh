#!/usr/bin/env bash
# Makes the images of deploy/examples/compose from the packages of Debian 13, in a cache folder outside the clone. Does nothing if
# they are there already.
#
# usage: fetch-images.sh [FOLDER]     default: ${XDG_CACHE_HOME:-$HOME/.cache}/weave-images-trixie
#
# Creates nginx.tar, redis.tar and busybox.tar in FOLDER, for `docker import`.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C DEBIAN_FRONTEND=noninteractive
. "$(dirname "${BASH_SOURCE[0]}")/debian.sh"

open_cache weave-images-trixie "$@"
unpack trixie "$cache" nginx redis-server busybox base-files base-passwd

# Usage: add_program IMAGE PATH
# Copies a program and its libraries into the folder of an image.
add_program() {
    local file files
    files=$(chroot "$cache/root" busybox env LD_TRACE_LOADED_OBJECTS=1 "$2" | grep -oE '/[^ ]+')
    for file in "$2" $files; do install -D "$cache/root$file" "$cache/$1$file"; done
    install -D -m 644 "$cache/root/usr/share/base-passwd/passwd.master" "$cache/$1/etc/passwd"
    install -D -m 644 "$cache/root/usr/share/base-passwd/group.master" "$cache/$1/etc/group"
}

add_program nginx /usr/sbin/nginx
mkdir -p "$cache"/nginx/{run,var/lib/nginx}
add_program redis /usr/bin/redis-server
add_program busybox /bin/busybox
chroot "$cache/busybox" /bin/busybox --install -s /bin

for image in nginx redis busybox; do tar -C "$cache/$image" -cf "$cache/$image.tar" .; done
rm -r "${cache:?}"/{root,nginx,redis,busybox}
touch "$cache/complete"
