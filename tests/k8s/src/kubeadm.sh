#!/usr/bin/env bash
# Makes a node of the lab the control plane of a new cluster, or a worker. It runs inside the node.
#
# usage: kubeadm.sh init|join NAME ADDRESS-OF-CONTROL-PLANE KUBELET-CONFIGURATION NETWORKING
set -euo pipefail
action=$1 name=$2 control=$3 kubelet=$4 networking=$5
PATH=/run/programs:$PATH
token=weave0.0123456789abcdef
socket=unix:///run/containerd/containerd.sock
[[ $(kubeadm version -o short) =~ v[0-9]+\.[0-9]+\.[0-9]+ ]]
version=${BASH_REMATCH[0]}

ctr -n k8s.io images tag weave.test/proxy:1 "weave.test/kube-proxy:$version"
if [ "$action" = join ]; then
    exec kubeadm join "$control:6443" --node-name "$name" --cri-socket $socket --token $token \
        --discovery-token-unsafe-skip-ca-verification --skip-phases preflight
fi

ctr -n k8s.io images tag weave.test/control:1 weave.test/{etcd,kube-{apiserver,controller-manager,scheduler}}:"$version"
cat > /run/kubeadm.yaml << END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
bootstrapTokens: [{token: $token}]
localAPIEndpoint: {advertiseAddress: $control}
nodeRegistration: {name: $name, criSocket: "$socket"}
skipPhases: [preflight, addon/coredns]
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $version
imageRepository: weave.test
networking: $networking
etcd: {local: {imageTag: $version, extraArgs: [{name: unsafe-no-fsync, value: "true"}]}}
controllerManager: {extraArgs: [{name: leader-elect, value: "false"}, {name: flex-volume-plugin-dir, value: /run/volume-plugins}]}
scheduler: {extraArgs: [{name: leader-elect, value: "false"}]}
---
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
conntrack: {maxPerCore: 0}
---
$kubelet
END
kubeadm init --config /run/kubeadm.yaml
