#!/usr/bin/env bash
# Pushes a release's image to REGISTRY/weave-net, and its chart to REGISTRY/charts/weave-net. Then adds the manifest
# weave-net.yaml to the release and its checksums. The pushed chart and that manifest name the image by its digest.
# After a failure, the release's files are unchanged, and the script can run again.
# usage: publish.sh REGISTRY DIRECTORY-OF-RELEASE
set -euo pipefail
export LC_ALL=C

fail() { echo "publish: $*" >&2; exit 1; }

[ $# = 2 ] || fail "usage: publish.sh REGISTRY DIRECTORY-OF-RELEASE"
registry=${1%/}
release=$2
deploy=$(dirname "${BASH_SOURCE[0]}")/..
version=$(sed -n 's/^version: //p' "$deploy/chart/Chart.yaml")
archive=$release/weave-net-$version-image.tar
chart=$release/weave-net-$version-chart.tgz
manifest=weave-net.yaml

"$deploy/push.sh" "$registry"
command -v helm > /dev/null || fail "helm is missing: install Helm 3.13 or newer"
for file in "$archive" "$chart" "$release"/{weave-daemonset.yaml,SHA256SUMS}; do
    [ -f "$file" ] || fail "$file is missing: run \`make release\`"
done
(cd "$release" && sha256sum --check --quiet SHA256SUMS) >&2 || fail "the files in $release do not match SHA256SUMS: run \`make release\`"
cmp -s {"$deploy","$release"}/weave-daemonset.yaml || fail "$release has another manifest than this checkout: check out the release's tag"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

image=$("$deploy/push.sh" "$registry" "$archive" "$work/$manifest" | sed -n 's/^Pushed //p')

# The digest is part of the tag. As `image.digest`, it would override a tag that the operator sets.
tar -xzf "$chart" -C "$work"
sed -i -e "s|^  repository: weave-net\$|  repository: \"$registry/weave-net\"|" \
    -e "s|^  tag: \"\"\$|  tag: $version@${image#*@}|" "$work/weave-net/values.yaml"
helm template "$work/weave-net" > "$work/rendered"
grep -qF "image: $image" "$work/rendered" || fail "cannot set image.repository and image.tag in values.yaml of $chart"
helm package "$work/weave-net" --destination "$work" > /dev/null
# Helm appends the chart's name and version. Directly below REGISTRY, the chart would replace the image.
helm push "$work/weave-net-$version.tgz" "oci://$registry/charts" >&2 ||
    fail "cannot push the chart to $registry/charts. Check your login (\`helm registry login ${registry%%/*}\`)"

grep -vF "  $manifest" "$release/SHA256SUMS" > "$work/SHA256SUMS"
(cd "$work" && sha256sum "$manifest" >> SHA256SUMS)
mv "$work/$manifest" "$work/SHA256SUMS" "$release/"
cat << EOF
Pushed $image
Install it with the manifest, or with Helm:
  kubectl apply -f $release/$manifest
  helm install weave-net oci://$registry/charts/weave-net --version $version --namespace kube-system
EOF
