//! A real Kubernetes cluster for tests, in network namespaces of one machine. It runs the
//! original API server, controllers, scheduler, kubelets, kube-proxy and containerd.
//!
//! ```text
//!   lab's underlay 172.30.0.0/24
//!     +-- control  172.30.0.1   etcd, kube-apiserver, kube-controller-manager, kube-scheduler
//!     +-- node1    172.30.0.2   containerd, kubelet, kube-proxy in iptables mode   (the agent is a DaemonSet)
//!     +-- node2    172.30.0.3   the same, with kube-proxy in nftables mode
//!     +-- node3    172.30.0.4   like node1
//! ```
//!
//! A node is a [`weave_netns::Host`] with a [`weave_netns::userland::Userland`]: its own processes, mounts and control
//! groups, which end together. Two scripts download the programs once, into a folder outside of the clone
//! ([`programs`]). A test without pods starts only a [`ControlPlane`], which takes a few seconds. A test with pods starts
//! a [`Cluster`].

#![expect(missing_docs, reason = "only the tests of this package use the library")]

pub mod agents;
pub mod cluster;
pub mod control_plane;
mod daemon;
pub mod http_client;
pub mod image;
pub mod kubeadm;
pub mod kubectl;
pub mod node;
pub mod programs;
pub mod wait;

pub use cluster::Cluster;
pub use control_plane::ControlPlane;
pub use kubectl::Kubectl;
pub use node::Node;
