#!/usr/bin/env bash
# Downloads the Debian packages whose files are in the image, for amd64 and arm64. They come from the Debian version and the
# mirrors of this machine, with its security updates. The machine's apt configuration does not change.
# usage: packages.sh FOLDER [MACHINE]      creates FOLDER/MACHINE, by default for x86_64 and aarch64
set -euo pipefail
export LC_ALL=C

# gcc-12-base has the licence of libgcc-s1.
packages=(gcc-12-base iptables libc6 libgcc-s1 libip4tc2 libip6tc2 libmnl0 libnftnl11 libxtables12)
folder=$1
new=$folder.new
rm -rf "$new"
trap 'rm -rf "$new"' EXIT
for machine in ${2:-x86_64 aarch64}; do
    architecture=$(sed 's/x86_64/amd64/; s/aarch64/arm64/' <<< "$machine")
    mkdir -p "$new/$machine" "$new/lists/partial"
    options=(-o "APT::Architecture=$architecture" -o "APT::Architectures::=$architecture" -o "Dir::State::Lists=$new/lists"
        -o Dir::State::status=/dev/null -o Dir::Cache::PkgCache= -o Dir::Cache::SrcPkgCache= -o APT::Sandbox::User=root)
    apt-get -qq "${options[@]}" update < /dev/null
    (cd "$new/$machine" && apt-get -qq "${options[@]}" download "${packages[@]}" < /dev/null) ||
        { echo "cannot download packages for $architecture: does a mirror in /etc/apt have them?" >&2; exit 1; }
    rm -r "$new/lists"
done
rm -rf "$folder"
mv "$new" "$folder"
