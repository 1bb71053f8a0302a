#!/usr/bin/env bash
# Prints deploy/weave-daemonset.yaml: the chart with its default values. Needs Helm 3.13 or newer.
# usage: manifest.sh [HELM [--set VALUE=…]…]
set -euo pipefail
helm=${1:-helm}
command -v "$helm" > /dev/null || { echo "helm is missing: install it, or name the program: manifest.sh HELM" >&2; exit 1; }

cat << 'EOF'
# weave: a network for the pods of a cluster. `kubectl apply -f` installs it, and `kubectl delete -f` removes it from the
# cluster. docs/start/kubernetes.md has the requirements, explains the permissions, and says what stays on the nodes.
#
# `make manifest` writes this file from the Helm chart in deploy/chart.
#
# Remove the last two documents (ValidatingAdmissionPolicy) before Kubernetes 1.30. Otherwise kubectl applies all others,
# reports an error for these two and exits with 1. Before Kubernetes 1.22, also replace the lines `maxUnavailable` and
# `maxSurge` with `maxUnavailable: 10%`.
EOF
"$helm" template weave-net "$(dirname "${BASH_SOURCE[0]}")" --namespace kube-system --kube-version 1.30.0 "${@:2}" |
    sed -e 1d -e '/^# Source: /d' -e /INSTALLED_BY_HELM/d
