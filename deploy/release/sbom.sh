#!/usr/bin/env bash
# Prints the parts of a release as an SPDX 2.3 document: the crates that are linked into weave and weave-net, with their
# licences, and the Debian packages whose files are in the image. A comment names the compilers and the C libraries, one of which
# is linked into weave-net.
# usage: sbom.sh VERSION FOLDER-OF-DEBIAN-PACKAGES       SOURCE_DATE_EPOCH is the document's date
set -euo pipefail
export LC_ALL=C
version=$1 debian=$2
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

# Prints the name, version, licence and checksum of each crate.
crates() {
    deploy/release/crates.sh |
        awk -F '[|"]' 'FILENAME != "-" { if (/^name/) name = $2; if (/^version/) version = $2
                                         if (/^checksum/) sum[name, version] = $2; next }
                       { print $1 "|" $2 "|" $3 "|" sum[$1, $2] }' Cargo.lock -
}

# Prints the name, version, architecture and checksum of each Debian package.
packages() {
    find "$debian" -name '*.deb' | sort | while read -r package; do
        dpkg-deb --showformat='${Package}|${Version}|${Architecture}|' --show "$package"
        sha256sum "$package" | cut -d' ' -f1
    done
}

jq -n --rawfile crates <(crates) --rawfile packages <(packages) --arg version "$version" \
    --arg commit "$(git rev-parse HEAD)" --arg created "$(date -u -d "@$SOURCE_DATE_EPOCH" +%FT%TZ)" \
    --arg tools "$(rustc -V), $(x86_64-linux-gnu-gcc --version | head -1), $(aarch64-linux-gnu-gcc --version | head -1)$(
        dpkg-query --showformat ', ${Package} ${Version}' --show libc6-dev libc6-dev-arm64-cross binutils rpm)" '
def id: "SPDXRef-" + gsub("[^A-Za-z0-9.-]"; "-");
def part($name; $version; $licence; $sum): {
    name: $name, versionInfo: $version, licenseDeclared: $licence, licenseConcluded: "NOASSERTION",
    copyrightText: "NOASSERTION", downloadLocation: "NOASSERTION", filesAnalyzed: false
} + if $sum == "" then {} else {checksums: [{algorithm: "SHA256", checksumValue: $sum}]} end;
def purl($purl): {externalRefs: [{referenceCategory: "PACKAGE-MANAGER", referenceType: "purl", referenceLocator: $purl}]};
def rows: split("\n") | map(select(. != "") | split("|"));

($crates | rows | map(part(.[0]; .[1]; .[2] | gsub("/"; " OR "); .[3])
    + {SPDXID: "crate-\(.[0])-\(.[1])" | id}
    + if .[3] == "" then {} else purl("pkg:cargo/\(.[0])@\(.[1])") end)) as $crates
| ($packages | rows | map(part(.[0]; .[1]; "NOASSERTION"; .[3])
    + {SPDXID: "deb-\(.[0])-\(.[1])-\(.[2])" | id}
    + purl("pkg:deb/debian/\(.[0])@\(.[1] | @uri)?arch=\(.[2])"))) as $packages
| (part("weave"; $version; "Apache-2.0"; "") + {SPDXID: "SPDXRef-weave", primaryPackagePurpose: "APPLICATION"}) as $weave
| (part("weave-net"; $version; "NOASSERTION"; "") + {SPDXID: "SPDXRef-image", primaryPackagePurpose: "CONTAINER"}) as $image
| def relate($from; $type): map({spdxElementId: $from, relationshipType: $type, relatedSpdxElement: .SPDXID});
{
    spdxVersion: "SPDX-2.3", dataLicense: "CC0-1.0", SPDXID: "SPDXRef-DOCUMENT", name: "weave-\($version)",
    documentNamespace: "https://spdx.org/spdxdocs/weave-\($version)-\($commit)",
    creationInfo: {created: $created, creators: ["Tool: weave-sbom"], comment: "built with \($tools)"},
    packages: ([$weave, $image] + $crates + $packages),
    relationships: (([$weave, $image] | relate("SPDXRef-DOCUMENT"; "DESCRIBES"))
        + ($crates | relate("SPDXRef-weave"; "DEPENDS_ON"))
        + ([$weave] + $packages | relate("SPDXRef-image"; "CONTAINS")))
}'
