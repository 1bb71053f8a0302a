#!/usr/bin/env bash
# Installs kubeadm from conda-forge next to the programs of fetch-kubernetes.sh, unless it is there. Only a long test needs it.
#
# usage: fetch-kubeadm.sh
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
# shellcheck source=tests/netns/debian.sh
. "$here/../netns/debian.sh"

programs=$("$here/fetch-kubernetes.sh")
[ ! -x "$programs/kubeadm" ] || exit 0
[ -z "${WEAVE_K8S_BIN:-}" ] || fail "$programs/kubeadm is missing"
version=$("$programs/kubelet" --version | grep -oE '[0-9]+\.[0-9]+\.[0-9]+' | head -1)
conda=$(mktemp -d -p "$programs/..")
trap 'rm -rf "$conda"' EXIT
MAMBA_ROOT_PREFIX=$conda micromamba create --yes --quiet --no-rc --channel conda-forge --name node "kubernetes-node=$version" >&2 ||
    fail "micromamba cannot install kubernetes-node $version"
mv "$conda/envs/node/bin/kubeadm" "$programs/"
