#!/usr/bin/env bash
# Runs a shell script in a virtual machine without a network card, and prints its output. The machine has busybox,
# `weave`, and `/setpriv`. Its kernel loads no module by itself.
#
# usage: run-in-vm.sh CACHE WEAVE FOLDER [bookworm] < SCRIPT     CACHE is the folder of fetch-kernel.sh. FOLDER is created.
set -euo pipefail
root=$1/root
kernel=$1/${4:-}
[ -e "$1/complete" ] || { echo "$1 is missing: run tests/netns/fetch-kernel.sh" >&2; exit 1; }
cp -r "$kernel/initrd" "$3"
cd "$3"
mkdir bin dev proc sys
cp "$(command -v busybox)" bin
strip -o bin/weave "$2"
cp "$(command -v setpriv)" .
{ ldd "$2"; ldd setpriv; } | grep -o '/[^ ]*' | sort -u | xargs cp --parents -t .
cat > script
cat > init <<'END'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc; mount -t sysfs sysfs /sys; mount -t devtmpfs dev /dev
ip link set lo up
sh /script
reboot -f
END
chmod +x init
find . | busybox cpio -o -H newc > "$3.cpio"
libraries=$root/usr/lib/x86_64-linux-gnu
QEMU_MODULE_DIR=$libraries/qemu exec timeout -s KILL 240 "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" \
    "$root/usr/bin/qemu-system-x86_64" -L "$root/usr/share/qemu" -L "$root/usr/share/seabios" -m 512 \
    -nodefaults -display none -serial stdio -no-reboot -kernel "$kernel"/root/boot/vmlinuz-* -initrd "$3.cpio" \
    -append 'console=ttyS0 quiet panic=-1 no_timer_check cryptomgr.notests' < /dev/null
