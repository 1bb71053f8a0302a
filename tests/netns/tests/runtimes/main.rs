//! Attaching containers: by the CNI plugin, with real container runtimes, and by hand.

mod attach;
mod attachment;
mod comparison;
mod compose_example;
mod containerd;
mod cri;
mod dns;
mod docker;
mod docker_firewall;
mod exits;
mod external_ipam;
mod faulty_disk;
mod gvisor;
mod host_ports;
mod lost_del;
mod networks;
mod podman;
mod policy_dir;
mod printed_names;
mod proxy_recipe;
mod published_ports;
mod records;
mod rollout;
mod second_default_route;
mod secondary_network;
mod unusable_plugin;
