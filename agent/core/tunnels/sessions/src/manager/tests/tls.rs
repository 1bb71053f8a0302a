//! A model of TLS with four flights. It proves keys and mesh secrets by naming them.

use std::net::IpAddr;

use weave_proto::PeerKey;
use weave_sleeve::keys::Role;

use super::world::PARAMS;
use crate::environment::{HandshakeOffer, Tls, Verified};

pub(super) const OTHER_SECRET: &str = "another mesh secret";
pub(super) const OTHER_KEY: &str = "another key";

/// What one end reveals about itself. Each flight has all of it.
#[derive(Clone, Copy)]
pub(super) struct Credentials {
    pub(super) key: u8,
    /// The mesh secret that has signed its certificate.
    pub(super) secret: u8,
    pub(super) index: u32,
    /// The last byte of its VXLAN source address, or 0.
    pub(super) source: u8,
}

pub(super) struct ModelTls {
    role: Role,
    own: Credentials,
    accepted_secrets: Vec<u8>,
    peer: Option<Credentials>,
    flights_received: u8,
    flights_sent: u8,
}

impl ModelTls {
    pub(super) fn new(role: Role, own: Credentials, accepted_secrets: Vec<u8>) -> Self {
        Self { role, own, accepted_secrets, peer: None, flights_received: 0, flights_sent: 0 }
    }
}

impl Tls for ModelTls {
    type Certificate = u8;

    fn read_flight(&mut self, flight: &[u8]) -> Result<bool, String> {
        let &[key, secret, source, a, b, c, d] = flight else { panic!("{flight:?} is no flight") };
        self.peer = Some(Credentials { key, secret, source, index: u32::from_be_bytes([a, b, c, d]) });
        self.flights_received += 1;
        // The initiator's first flight has no certificate.
        let has_certificate = self.role == Role::Initiator || self.flights_received > 1;
        if has_certificate && !self.accepted_secrets.contains(&secret) {
            return Err(OTHER_SECRET.to_owned());
        }
        Ok(self.flights_received == 2)
    }

    fn write_flight(&mut self) -> Vec<u8> {
        if self.flights_sent == 2 {
            return Vec::new();
        }
        self.flights_sent += 1;
        let Credentials { key, secret, source, index } = self.own;
        [&[key, secret, source][..], &index.to_be_bytes()].concat()
    }

    fn finish(self, key: PeerKey) -> Result<Verified<u8>, String> {
        let peer = self.peer.expect("a complete handshake");
        if key != PeerKey([peer.key; 32]) {
            return Err(OTHER_KEY.to_owned());
        }
        let vxlan_source = (peer.source != 0).then(|| IpAddr::from([192, 0, 2, peer.source]));
        Ok(Verified {
            offer: HandshakeOffer { records: PARAMS.offer(peer.index), vxlan_source },
            certificate: peer.secret,
            export: Box::new(|context| Some(secret(context))),
        })
    }
}

fn secret(context: &[u8]) -> [u8; 32] {
    let mut secret = [0; 32];
    secret[..context.len()].copy_from_slice(context);
    secret
}
