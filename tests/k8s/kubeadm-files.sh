#!/usr/bin/env bash
# Writes the files for a cluster of kubeadm that starts with a release of weave:
#   FOLDER/control.tar   the image weave.test/control:1, with etcd and the control plane
#   FOLDER/proxy.tar     the image weave.test/proxy:1, with kube-proxy
# and those of release-files.sh.
#
# usage: kubeadm-files.sh FOLDER RELEASE
set -euo pipefail
folder=$1 release=$2
clone=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
"$clone/tests/k8s/fetch-kubeadm.sh"
programs=$("$clone/tests/k8s/fetch-kubernetes.sh")
usr=$("$clone/tests/k8s/fetch-node.sh")
root=$folder/root
archive() { "$clone/deploy/image/archive.sh" "$folder/$1.tar" "$2" "$root" -- "$3"; }

"$clone/tests/k8s/release-files.sh" "$folder" "$release"

# The other images keep iptables and the C library.
rm "$root"/usr/bin/*
for name in iptables-{save,restore}; do ln -s xtables-nft-multi "$root/usr/sbin/$name"; done
{ ldd "$programs"/kube-* "$usr/bin/etcd" 2> /dev/null || true; } | awk '$2 == "=>" { print $3 }' | sort -u |
    while read -r library; do install -D "$library" "$root$library"; done
install -D "$programs/kube-proxy" "$root/usr/local/bin/kube-proxy"
archive proxy weave.test/proxy:1 /usr/local/bin/kube-proxy

rm "$root/usr/local/bin/kube-proxy"
cp "$programs"/kube-{apiserver,controller-manager,scheduler} "$usr/bin/etcd" "$root/usr/bin/"
archive control weave.test/control:1 /usr/bin/etcd
rm -r "$root"
