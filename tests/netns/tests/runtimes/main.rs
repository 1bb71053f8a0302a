//! Attaching containers: by the CNI plugin, with real container runtimes, and by hand.

mod attach;
mod attachment;
mod containerd;
mod external_ipam;
mod podman;
