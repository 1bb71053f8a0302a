apiVersion: v2
name: weave-net
description: A network for the pods of a cluster. One agent per node, without a database.
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.20.0-0"
