//! Packets between pods: the mesh, its paths and tunnels, the guard, and networks that fail.

mod addresses;
mod blocked_udp;
mod chaos;
mod clones;
mod drift;
mod dscp;
mod ecn;
mod encryption;
mod firewalls;
mod guard;
mod hosts;
mod idle;
mod impaired_networks;
mod lab;
mod mesh;
mod mtu;
mod multihomed;
mod nft_versions;
mod own_mac;
mod path_switching;
mod quic;
mod recovery;
mod relay;
mod scale;
mod traffic;
mod tunnels;
