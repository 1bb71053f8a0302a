//! Userspace tunnels: encrypts pods' packets and sends them over UDP, QUIC or a relay.
//!
//! * [`driver`]: opens and closes the sessions with peers, and sends and answers probes.
//! * [`sleeve`]: the engine. Its threads move packets between the device and the peers.
//!
//! This crate does not select paths. The control plane sends it a forwarding table.

pub mod driver;
pub mod sleeve;
