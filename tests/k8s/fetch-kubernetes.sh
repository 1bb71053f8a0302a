#!/usr/bin/env bash
# Installs Kubernetes, CoreDNS and Helm from conda-forge into a cache folder outside the clone, and prints the folder of the
# programs. Downloads nothing if they are there already, or if WEAVE_K8S_BIN names a folder with them.
#
# usage: fetch-kubernetes.sh
set -euo pipefail
# shellcheck source=tests/netns/debian.sh
. "$(dirname "${BASH_SOURCE[0]}")/../netns/debian.sh"

version=1.34.3
# The oldest Kubernetes for which the manifest is valid.
oldest=1.20.3
programs=(kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy kubectl coredns helm)
remedy="Install micromamba (https://mamba.readthedocs.io). Or set WEAVE_K8S_BIN to a folder with ${programs[*]} \
(Kubernetes ${version%.*} or newer), and with the API server of Kubernetes ${oldest%.*} as kube-apiserver-oldest."

if [ -n "${WEAVE_K8S_BIN:-}" ]; then
    for name in "${programs[@]}" kube-apiserver-oldest; do
        [ -x "$WEAVE_K8S_BIN/$name" ] || fail "$WEAVE_K8S_BIN/$name is missing. $remedy"
    done
    realpath "$WEAVE_K8S_BIN"
    exit
fi

cache=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/weave-kubernetes-$version
echo "$cache/bin"
open_cache "" "$cache"
command -v micromamba > /dev/null || fail "the programs of Kubernetes are missing. $remedy"

# Usage: create ENVIRONMENT PACKAGE...
create() {
    MAMBA_ROOT_PREFIX="$cache/conda" micromamba create --yes --quiet --no-rc --channel conda-forge --name "$@" >&2 ||
        fail "micromamba cannot install ${*:2}"
}
rm -rf "$cache/conda" "${cache:?}/bin"
mkdir "$cache/bin"
create current kubernetes-{server,node,client}=$version coredns=1.8.4 kubernetes-helm=4.2.0
create oldest kubernetes-server=$oldest
for name in "${programs[@]}"; do cp "$cache/conda/envs/current/bin/$name" "$cache/bin/"; done
cp "$cache/conda/envs/oldest/bin/kube-apiserver" "$cache/bin/kube-apiserver-oldest"
rm -rf "$cache/conda"
touch "$cache/complete"
