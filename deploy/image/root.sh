#!/usr/bin/env bash
# Creates the folder of files for weave's image: weave, its CNI plugin, iptables and their libraries, but no shell.
# usage: root.sh FOLDER-OF-BINARIES ROOT [MACHINE SYSTEM]
# iptables and the libraries come from this machine. For a release, they come from the folder SYSTEM, with unpacked Debian
# packages for the machine type MACHINE, for example aarch64.
set -euo pipefail
umask 022
export LC_ALL=C

binaries=$1 root=$2 machine=${3:-$(uname -m)} system=${4:-}

for binary in weave weave-net; do
    [ -x "$binaries/$binary" ] || { echo "$binaries/$binary is missing: run \`make build\`" >&2; exit 1; }
    install -D -s --strip-program="$machine-linux-gnu-strip" "$binaries/$binary" "$root/usr/bin/$binary"
done
for variant in nft legacy; do
    program=usr/sbin/xtables-$variant-multi
    [ -x "$system/$program" ] || { echo "$system/$program is missing: run \`make tools\`" >&2; exit 1; }
    install -D "$system/$program" "$root/$program"
    for name in ip{,6}tables-"$variant"{,-save,-restore}; do ln -s "xtables-$variant-multi" "$root/usr/sbin/$name"; done
done
ln -s xtables-nft-multi "$root/usr/sbin/iptables"

# iptables needs its extensions to read rules of other programs.
extensions=$(dirname "$(find "$system"/usr/lib* -name libxt_comment.so -print -quit)")
mkdir -p "$root${extensions#"$system"}"
cp "$extensions"/lib{xt,ipt,ip6t}_*.so "$root${extensions#"$system"}/"

# The loader lists the libraries of a program instead of starting it if this variable is set. `ldd` does the same.
if [ -n "$system" ]; then
    list=("qemu-$machine" -L "$system" -E LD_TRACE_LOADED_OBJECTS=1)
else
    list=(env LD_TRACE_LOADED_OBJECTS=1)
fi
for program in "$root/usr/bin/weave" "$root"/usr/sbin/xtables-*; do "${list[@]}" "$program"; done |
    grep -oE '/[^ ]+\.so[^ ]*' | sort -u | while read -r library; do
    # An absolute link in SYSTEM refers to a file in SYSTEM.
    file=$system$library link=$(readlink "$system$library" || true)
    if [[ $link == /* ]]; then file=$system$link; fi
    install -D "$file" "$root$library"
done

# Mount points must exist, because the container's root file system is read-only.
mkdir -p "$root"/{etc/cni/net.d,opt/cni/bin,run/weave,var/lib/weave,dev,proc,sys,host/proc/sys/net}
ln -s ../run "$root/var/run"
# Scripts of Weave Net's users run the program by this path.
mkdir -p "$root/home/weave"
ln -s ../../usr/bin/weave "$root/home/weave/weave"
touch "$root/etc/machine-id" "$root/run/xtables.lock"
printf 'root:x:0:0:root:/:/nonexistent\n' > "$root/etc/passwd"
printf 'hosts: files dns\n' > "$root/etc/nsswitch.conf"
