#!/usr/bin/env bash
# Creates the folder of files for weave's image: weave, its CNI plugin, iptables and their libraries, but no shell.
# usage: root.sh FOLDER-OF-BINARIES ROOT [MACHINE PACKAGES]
# iptables and the libraries come from this machine. With a machine type, for example aarch64, they come from the directory
# PACKAGES that deploy/release/packages.sh has filled. The image then also gets their licences, and the binaries' LICENSES.txt.
set -euo pipefail
umask 022
export LC_ALL=C

binaries=$1
root=$2
machine=${3:-}
packages=${4:-}
system=
strip="strip"

if [ -n "$machine" ]; then
    [ -d "$packages/$machine" ] || { echo "$packages/$machine is missing: run \`make release-tools\`" >&2; exit 1; }
    strip=$machine-linux-gnu-strip
    system=$(mktemp -d)
    trap 'rm -rf "$system"' EXIT
    # Debian's directories /lib and /lib64 are links.
    mkdir -p "$system"/usr/lib{,64}
    ln -s usr/lib usr/lib64 "$system/"
    for package in "$packages/$machine"/*.deb; do
        dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C "$system"
    done
    install -D -m 644 -t "$root/usr/share/doc/weave" "$binaries/LICENSES.txt"
    install -D -m 644 -t "$root/usr/share/common-licenses" /usr/share/common-licenses/{Apache-2.0,GPL-2,GPL-3,LGPL-2.1}
    for file in "$system"/usr/share/doc/*/copyright; do install -D -m 644 "$file" "$root${file#"$system"}"; done
fi

command -v "$strip" > /dev/null || { echo "$strip is missing: install binutils" >&2; exit 1; }
for binary in weave weave-net; do
    [ -x "$binaries/$binary" ] || { echo "$binaries/$binary is missing: run \`make build\`" >&2; exit 1; }
    install -D -s --strip-program="$strip" "$binaries/$binary" "$root/usr/bin/$binary"
done
for variant in nft legacy; do
    program=usr/sbin/xtables-$variant-multi
    [ -x "$system/$program" ] || { echo "$system/$program is missing: install iptables with its $variant backend" >&2; exit 1; }
    install -D "$system/$program" "$root/$program"
    for name in ip{,6}tables-"$variant"{,-save,-restore}; do ln -s "xtables-$variant-multi" "$root/usr/sbin/$name"; done
done
ln -s xtables-nft-multi "$root/usr/sbin/iptables"

# iptables needs its extensions to read rules of other programs.
extensions=$(dirname "$(find "$system"/usr/lib* -name libxt_comment.so -print -quit)")
mkdir -p "$root${extensions#"$system"}"
cp "$extensions"/lib{xt,ipt,ip6t}_*.so "$root${extensions#"$system"}/"

# Prints the paths of the loader and of all libraries that the file $1 needs.
list_libraries() {
    local library
    [[ $(readelf --program-headers "$1") == *INTERP* ]] || return 0
    if [ -z "$system" ]; then
        # With this variable, the loader lists the libraries instead of starting the binary. `ldd` does the same.
        LD_TRACE_LOADED_OBJECTS=1 "$1" | grep -oE '/[^ ]+\.so[^ ]*'
        return
    fi
    # The loader of another architecture cannot run here.
    readelf --program-headers "$1" | sed -n 's/.*program interpreter: \(.*\)]$/\1/p'
    for library in $(readelf --dynamic "$1" | sed -n "s|.*(NEEDED).*\[\(lib.*\)]\$|/lib/$machine-linux-gnu/\1|p"); do
        [ -e "$system$library" ] || { echo "$1 needs $library: add its package to deploy/release/packages.sh" >&2; exit 1; }
        echo "$library"
        list_libraries "$system$library"
    done
}

for program in "$root/usr/bin/weave" "$root"/usr/sbin/xtables-*; do list_libraries "$program"; done | sort -u | while read -r library; do
    # An absolute link in a package refers to a file of the packages.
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
