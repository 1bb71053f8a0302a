#!/usr/bin/env bash
# Builds all files of a release for amd64 and arm64: docs/development/releasing.md lists them. The same commit, compilers and Debian packages
# give the same bytes in every clone. The folder appears only when it is complete.
# usage: build.sh FOLDER FOLDER-OF-DEBIAN-PACKAGES
set -euo pipefail
umask 022
export LC_ALL=C
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

fail() { echo "cannot build a release: $*" >&2; exit 1; }

# The C library of RHEL 9 and Amazon Linux 2023, the oldest with which the programs must run.
max_glibc=2.34
folder=$1 debian=$2
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)
for tool in {x86_64,aarch64}-linux-gnu-gcc qemu-{x86_64,aarch64} jq rpmbuild; do
    command -v "$tool" > /dev/null || fail "$tool is missing: run \`make release-tools\`"
done
[ -d "$debian" ] || fail "the Debian packages for the image are missing: run \`make release-tools\`"
for key in version appVersion; do
    grep -qxF "$key: $version" deploy/chart/Chart.yaml || fail "$key in deploy/chart/Chart.yaml is not $version, as in Cargo.toml"
done
grep -q "image: weave-net:$version\$" deploy/weave-daemonset.yaml ||
    fail "deploy/weave-daemonset.yaml has another version than Cargo.toml: run \`make manifest\`"
notes=$(awk -v version="$version" '$1 == "##" { found = $2 == version; next } found' CHANGELOG.md)
[ -n "$notes" ] || fail "CHANGELOG.md has no section \"## $version\""
if grep -qxF "## $version (not yet released)" CHANGELOG.md; then
    echo "note: CHANGELOG.md still says that $version is not yet released" >&2
fi
git diff --quiet HEAD || echo "note: the release contains changes that are not committed" >&2
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
export SOURCE_DATE_EPOCH

make --no-print-directory test-arm64

new=$folder.new
work=$(mktemp -d)
trap 'rm -rf "$work" "$new"' EXIT
rm -rf "$new" "$folder"
mkdir -p "$new"

# Writes files to a compressed archive. The last arguments are for tar.
pack() {
    tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner --mode=u=rwX,go=rX -c "${@:2}" |
        gzip -9n > "$new/$1"
}

# Runs a program of the image, which must find its libraries there.
run() { "qemu-$machine" -L "$work/$machine/image" "$work/$machine/image/$1" "${@:2}"; }

deploy/release/licences.sh > "$work/LICENSES.txt"
for machine in aarch64 x86_64; do
    architecture=$(sed 's/x86_64/amd64/; s/aarch64/arm64/' <<< "$machine")
    binaries=$work/$machine/weave-$version
    deploy/release/binaries.sh "$machine" "$binaries"
    pack "weave-$version-debug-$architecture.tar.gz" -C "$binaries" weave.debug weave-net.debug
    rm "$binaries"/*.debug
    cp "$work/LICENSES.txt" "$binaries/"
    glibc=$(deploy/package/glibc.sh "$binaries")
    dpkg --compare-versions "$glibc" le "$max_glibc" ||
        fail "the programs need glibc $glibc, but must run with $max_glibc: build on Debian 12"
    for package in "weave_${version}_$architecture.deb" "weave-$version-1.$machine.rpm"; do
        deploy/package/build.sh "$binaries" "$new/$package" "$version" "$machine"
    done

    deploy/image/root.sh "$binaries" "$work/$machine/image" "$machine" "$debian"
    run usr/bin/weave version
    CNI_COMMAND=VERSION run usr/bin/weave-net < /dev/null
    for variant in nft legacy; do run "usr/sbin/iptables-$variant-restore" --version; done

    cp LICENSE deploy/*.service deploy/kubectl-weave "$binaries/"
    pack "weave-$version-linux-$architecture.tar.gz" -C "$work/$machine" "weave-$version"
done
deploy/image/archive.sh "$new/weave-net-$version-image.tar" "weave-net:$version" "$work"/{x86_64,aarch64}/image -- /usr/bin/weave

cp deploy/weave-daemonset.yaml deploy/kubectl-weave "$new/"
pack "weave-net-$version-chart.tgz" --transform=s,^,weave-net/, -C deploy/chart Chart.yaml values.yaml values.schema.json files templates
deploy/release/sbom.sh "$version" "$debian" > "$new/weave-$version.spdx.json"
sed '/./,$!d' <<< "$notes" > "$new/release-notes.md"
(cd "$new" && sha256sum -- * > "$work/sums" && mv "$work/sums" SHA256SUMS)
mv "$new" "$folder"
echo "$folder:"
(cd "$folder" && du -h -- *)
