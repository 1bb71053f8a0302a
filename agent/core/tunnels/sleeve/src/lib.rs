//! Packet format and encryption of *sleeve*, the tunnel in user space.
//!
//! Turns packets of a TUN device into encrypted **records**, and records into packets. A record is a header
//! of 16 bytes, an encrypted part and an authentication tag. [`header`] parses it, and
//! `docs/development/wire-sleeve.md` describes the format. This crate has no socket, device or thread, and
//! does not read the clock.
//!
//! ```text
//! TUN device -> TunPacket -> Segmenter -> Encapsulator -> UDP socket     (segment, encapsulate)
//! TUN device <- PacketSink <- Decapsulator <- ReplayWindow <- UDP socket (decapsulate, replay)
//! ```
//!
//! What makes it fast:
//!
//! * **GSO packets stay together.** With segmentation offload, the kernel passes up to 64 KiB of a TCP or UDP
//!   flow in one packet (a *GSO packet*), and accepts the same. The sender puts each segment into its own
//!   record. The receiver joins the segments again, and computes lengths and checksums once for all of them.
//! * **Payloads move only while they are encrypted or decrypted.** Encryption reads from the device's buffer
//!   and writes to the socket's buffer. Decryption writes each segment's payload directly after the previous
//!   one. Only small packets are copied once more, into a bundle.
//! * **Small packets share a record**, and a TCP ACK replaces an older one that has not been sent yet
//!   ([`encapsulate`]).
//! * No packet causes an allocation, a lock or a log message. [`encapsulate::Encapsulator`] and
//!   [`decapsulate::Decapsulator`] allocate their buffers in `new`.
//!
//! What makes it safe:
//!
//! * Each combination of session, direction, queue and epoch has its own key. Each record of a key has its
//!   own counter, which is part of the nonce ([`sealing_key`], [`keys`]).
//! * A record's counter is compared with the replay window before decryption, and marked there only if the
//!   record is authentic ([`replay`]).
//! * Keys are replaced without a message and without loss ([`session`]).
//! * A peer may be under an attacker's control. So lengths inside authentic records are checked, and each
//!   packet's source address must belong to the peer ([`decapsulate::PacketSink::accepts_source`],
//!   [`prefix_table`]).
//! * A relay cannot decrypt the records that it forwards ([`relay`]).
//! * Congestion marks (ECN) pass through the tunnel in both directions ([`ecn`]).

mod ack_filter;
mod bundle;
mod checksum;
pub mod decapsulate;
pub mod ecn;
pub mod encapsulate;
mod fragment;
pub mod header;
pub mod inner_headers;
pub mod keys;
pub mod prefix_table;
pub mod relay;
pub mod replay;
pub mod sealing_key;
pub mod segment;
pub mod session;
mod udp_run;
pub mod vnet;

#[cfg(test)]
mod tests;
