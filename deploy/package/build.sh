#!/usr/bin/env bash
# Builds a package from the binaries in a directory. The same input gives the same bytes.
# usage: build.sh FOLDER-OF-BINARIES ARCHIVE VERSION [MACHINE]
# ARCHIVE ends with .deb or .rpm. MACHINE is the type that the binaries are for, like aarch64.
set -euo pipefail
umask 022
# rpmbuild takes the time 0 for none.
export LC_ALL=C SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-1}

fail() { echo "cannot build the package: $*" >&2; exit 1; }

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
binaries=$1 archive=$2 version=$3 machine=${4:-$(uname -m)}
summary="overlay network and CNI plugin for containers"
description="Every container gets its own IP address and reaches all others, on whichever
machine they run. One agent per machine does this, without a database or any
other server."

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root
run=() strip=strip
if [ "$machine" != "$(uname -m)" ]; then
    run=("qemu-$machine" -L "/usr/$machine-linux-gnu") strip=$machine-linux-gnu-strip
fi

# Writes standard input to a file of the package.
file() { install -D -m "${2:-644}" /dev/stdin "$root/$1"; }

# The pages come from the packaged binary, under QEMU if it is for another machine.
add_man_pages() {
    mkdir "$work/man"
    "${run[@]}" "$binaries/weave" man-pages "$work/man"
    for page in "$work"/man/*.1; do
        gzip -9n < "$page" | file "usr/share/man/man1/${page##*/}.gz"
    done
}

completion() { "${run[@]}" "$binaries/weave" completion "$1"; }

# Prints a script for the package manager, which ends with the line $1.
hook() { cat "$here/hooks.sh"; echo "$1"; }

set_times() { find "$root" -exec touch -h -d "@$SOURCE_DATE_EPOCH" {} +; }

add_shared_files() {
    for binary in weave weave-net; do
        [ -x "$binaries/$binary" ] || fail "$binaries/$binary is missing: run \`make build\`"
        install -D -s --strip-program="$strip" "$binaries/$binary" "$root/usr/bin/$binary"
    done
    completion bash | file usr/share/bash-completion/completions/weave
    completion fish | file usr/share/fish/vendor_completions.d/weave.fish
    for unit in weave.service weave-resolv-conf@.service; do
        sed 's#=\(.*\)/usr/local/bin/#=\1/usr/bin/#' "$here/../$unit" | file "usr/lib/systemd/system/$unit"
    done
    for kind in container kube pod; do
        file "usr/share/containers/systemd/$kind.d/weave.conf" < "$here/quadlet.conf"
    done
    file usr/bin/kubectl-weave 755 < "$here/../kubectl-weave"
    file usr/share/weave/weave.env < "$here/weave.env"
    gzip -9n < "$here/../../CHANGELOG.md" | file usr/share/doc/weave/changelog.gz
    # `make release` writes this file.
    [ ! -e "$binaries/LICENSES.txt" ] || gzip -9n < "$binaries/LICENSES.txt" | file usr/share/doc/weave/LICENSES.txt.gz
}

build_deb() {
    completion zsh | file usr/share/zsh/vendor-completions/_weave
    file usr/share/doc/weave/copyright < "$here/copyright"
    # After a failed check, the old agent must keep running. needrestart would restart it, because its file is replaced.
    file etc/needrestart/conf.d/weave.conf << 'EOF'
$nrconf{override_rc}{qr(^weave\.service$)} = 0;
EOF
    file DEBIAN/control << EOF
Package: weave
Version: $version
Architecture: $(sed 's/x86_64/amd64/; s/aarch64/arm64/' <<< "$machine")
Maintainer: the weave developers
Section: net
Priority: optional
Installed-Size: $(find "$root" -type f -printf '%s\n' | awk '{ sum += $1 } END { print int((sum + 1023) / 1024) }')
Depends: libc6 (>= $glibc), libgcc-s1
Recommends: iptables
Conflicts: texlive-binaries
Suggests: containernetworking-plugins
Description: $summary
 ${description//$'\n'/$'\n' }
EOF
    hook "[ \$1 != configure ] || after_installation" | file DEBIAN/postinst 755
    hook "[ \$1 != remove ] || before_removal" | file DEBIAN/prerm 755
    hook "reload_units; [ \$1 != purge ] || purge" | file DEBIAN/postrm 755
    set_times
    dpkg-deb --root-owner-group --build "$root" "$archive" > /dev/null
}

build_rpm() {
    completion zsh | file usr/share/zsh/site-functions/_weave
    file usr/share/licenses/weave/LICENSE < "$here/../../LICENSE"
    sed -i 's#^\(WEAVE_CNI_PLUGIN_DIR=\).*#\1/opt/cni/bin#' "$root/usr/share/weave/weave.env"
    # The argument of a script is the number of versions that remain installed.
    hook after_installation > "$work/post"
    hook "[ \$1 != 0 ] || before_removal" > "$work/preun"
    hook "reload_units; [ \$1 != 0 ] || advise_purge" > "$work/postun"
    set_times
    rpmbuild --quiet -bb --target "$machine-linux" --define "_topdir $work" --define "_dbpath $work/database" \
        --define "weave_version ${version//-/\~}" --define "weave_glibc $glibc" --define "weave_summary $summary" \
        --define "weave_description ${description//$'\n'/ }" --define "_binary_payload ${RPM_PAYLOAD:-w6.xzdio}" \
        "$here/weave.spec" > /dev/null
    mv "$work"/RPMS/*/*.rpm "$archive"
}

add_shared_files
add_man_pages
glibc=$("$here/glibc.sh" "$binaries")
case $archive in
    *.deb) build_deb ;;
    *.rpm) build_rpm ;;
    *) fail "$archive must end with .deb or .rpm" ;;
esac
