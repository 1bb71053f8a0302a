#!/usr/bin/env bash
# Pushes weave's image to REGISTRY/weave-net, and writes a manifest that names the image by its digest. If the push fails,
# MANIFEST does not change. With REGISTRY alone, it only checks that a push can be tried.
# usage: push.sh REGISTRY [ARCHIVE MANIFEST]
set -euo pipefail
export LC_ALL=C

fail() { echo "push: $*" >&2; exit 1; }

registry=${1:-}
registry=${registry%/}
example="make push REGISTRY=registry.example.org/team"
[ -n "$registry" ] || fail "REGISTRY is not set. Name a registry that the nodes can reach: $example"
# Container tools treat a first part without a dot or a port as an account at Docker Hub.
label='[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?'
host="(localhost|$label(\.$label)+|($label(\.$label)*|\[[0-9A-Fa-f:]+\]):[0-9]+)"
[[ $registry =~ ^$host(/[a-z0-9]+(([._]|__|-+)[a-z0-9]+)*)*$ ]] || fail "REGISTRY=$registry is not HOST[:PORT][/PATH]. \
HOST needs a dot or a port, PATH is in lower case, and there is no scheme or tag: $example"
[[ ! ${registry%%/*} =~ :([0-9]+)$ ]] || ((10#${BASH_REMATCH[1]} <= 65535)) || fail "REGISTRY=$registry has a port above 65535"
command -v skopeo > /dev/null || fail "skopeo is missing: install it, for example with \`apt install skopeo\`"
[ $# -gt 1 ] || exit 0

archive=$2 manifest=$3
[ -f "$archive" ] || fail "$archive is missing: run \`make image\`"
template=$(dirname "${BASH_SOURCE[0]}")/weave-daemonset.yaml
image=$(sed -n 's/^ *image: \(weave-net:[^@ ]*\)$/\1/p' "$template" | sort -u)
[[ $image =~ ^weave-net:[A-Za-z0-9._-]+$ ]] || fail "$template must name one image, weave-net:VERSION"
work=$(mktemp -d "$manifest.XXXXXX")
trap 'rm -rf "$work"' EXIT

skopeo copy --all --digestfile "$work/digest" "oci-archive:$archive" "docker://$registry/$image" ||
    fail "cannot push to $registry, so $manifest was not written. Check the address, the registry's certificate, \
and your login (\`skopeo login ${registry%%/*}\`)"
pinned=$image@$(< "$work/digest")
sed -e "s|image: $image\$|image: $registry/$pinned|" \
    -e "s|^# \`make manifest\` writes this file .*|# \`make push\` writes this file from deploy/weave-daemonset.yaml.|" \
    "$template" > "$work/manifest"
# The operator may have written settings into the last manifest, such as the range or the encryption.
if [ -f "$manifest" ] && ! diff -q -I '^ *image: ' "$manifest" "$work/manifest" > /dev/null; then
    cp "$manifest" "$manifest.old"
    echo "push: the last manifest differs in more than the image. Carry over your settings, such as the encryption, \
before you apply the new one: \`diff $manifest.old $manifest\`" >&2
fi
mv "$work/manifest" "$manifest"

# An earlier value of image.digest would override the new tag.
release="weave-net deploy/chart --namespace kube-system --set image.repository=$registry/weave-net,image.digest=,image.tag=${pinned#*:}"
cat << EOF
Pushed $registry/$pinned
Install it with the manifest, or with Helm:
  kubectl apply -f $manifest
  helm install $release
To update with Helm 3.14 or newer, and keep your other values:
  helm upgrade --reset-then-reuse-values $release
Then wait for the rollout. If it fails, \`helm rollback\` restores the previous release:
  kubectl -n kube-system rollout status daemonset/weave-net
EOF
