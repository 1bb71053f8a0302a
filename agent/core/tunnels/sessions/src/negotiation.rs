//! Derives a session's settings and secret from the offers of its two peers.
//!
//! An *offer* names its sender's ciphers, number of queues and UDP port, and its *index*: the random number
//! by which the sender identifies the session in the records that it receives. Both peers compute the same
//! cipher and secret, without a further message.

use std::num::NonZeroU8;

use weave_proto::PeerName;
use weave_proto::peer::SessionOffer;
use weave_sleeve::keys::{Role, Suite};
use weave_sleeve::session::SessionConfig;
use zeroize::Zeroizing;

use crate::address::{NO_PORT, RemoteAddress};
use crate::sessions::SessionSettings;

/// What this peer offers for each session.
#[derive(Debug, Clone, Copy)]
pub struct OfferParams {
    /// The ciphers that this processor supports well, fastest first.
    pub suites: &'static [Suite],
    /// The number of this peer's queues.
    pub queues: u8,
    /// The UDP port. `None` if this peer receives nothing over UDP.
    pub port: Option<u16>,
}

impl OfferParams {
    /// Returns this peer's offer with an own index.
    pub fn offer(self, index: u32) -> SessionOffer {
        let suites = self.suites.iter().map(|&suite| suite as u8).collect();
        SessionOffer { index, suites, queues: self.queues, port: self.port.unwrap_or(NO_PORT) }
    }
}

/// What this peer adds to the other peer's offer to derive a session.
pub struct SessionInputs<E> {
    /// What this peer has offered.
    pub params: OfferParams,
    /// Returns the secret that TLS exports for a context, or `None` if it refuses.
    pub export: E,
}

/// A session to open.
pub struct NegotiatedSession {
    /// What the two peers have agreed on.
    pub settings: SessionSettings,
    /// The secret that the session's keys are derived from. Boxed, so that moving it leaves no copy behind.
    pub secret: Box<Zeroizing<[u8; 32]>>,
}

/// Why two offers lead to no session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum NegotiationError {
    #[error("TLS exports no secret")]
    NoSecret,
    #[error("the two ends have no cipher in common: upgrade the older one")]
    NoCommonCipher,
    #[error("this node has no queue")]
    NoOwnQueue,
    #[error("the peer offers no queue")]
    NoPeerQueue,
}

/// The two peers of a session, as seen by this one.
pub struct SessionEnds {
    /// The other peer.
    pub peer: PeerName,
    /// Where the other peer receives records.
    pub remote: RemoteAddress,
    /// This peer's role in the TLS handshake that the keys come from.
    pub role: Role,
    /// The index that this peer has offered.
    pub own_index: u32,
}

impl SessionEnds {
    /// Derives the session from the peer's offer.
    ///
    /// # Errors
    /// Returns an error if the peers have no common cipher, if one of them offers no queue, or if
    /// [`SessionInputs::export`] returns no secret.
    pub fn session(
        &self,
        offer: &SessionOffer,
        inputs: SessionInputs<impl FnOnce(&[u8]) -> Option<[u8; 32]>>,
    ) -> Result<NegotiatedSession, NegotiationError> {
        let SessionInputs { params, export } = inputs;
        // A later version may offer ciphers that this one does not know.
        let peer_suites: Vec<Suite> = offer.suites.iter().copied().filter_map(Suite::from_number).collect();
        let suite = Suite::agreed(params.suites, &peer_suites).ok_or(NegotiationError::NoCommonCipher)?;
        let send_queues = NonZeroU8::new(params.queues).ok_or(NegotiationError::NoOwnQueue)?;
        let receive_queues = NonZeroU8::new(offer.queues).ok_or(NegotiationError::NoPeerQueue)?;

        let role = self.role;
        // The initiator's index comes first.
        let (first, second) = match role {
            Role::Initiator => (self.own_index, offer.index),
            Role::Responder => (offer.index, self.own_index),
        };
        let context = [first.to_be_bytes(), second.to_be_bytes()].concat();
        let secret = export(&context).ok_or(NegotiationError::NoSecret)?;

        let config = SessionConfig { role, suite, send_queues, receive_queues, remote_index: offer.index };
        let settings = SessionSettings {
            index: self.own_index,
            peer: self.peer,
            remote: self.remote,
            config,
            predecessor: None,
        };
        Ok(NegotiatedSession { settings, secret: Box::new(Zeroizing::new(secret)) })
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "a session needs a start")]
mod tests {
    use std::time::Instant;

    use weave_sleeve::session::{Output, Session};

    use super::*;

    const PEER: PeerName = PeerName::from_bits([2, 0, 0, 0, 0, 8]);
    const PARAMS: OfferParams = OfferParams { suites: Suite::offered(true), queues: 1, port: Some(6785) };

    #[test]
    fn aes_key_stops_at_the_limit_for_records_of_any_length() {
        let remote = RemoteAddress::UNKNOWN;
        let ends = SessionEnds { peer: PEER, remote, role: Role::Initiator, own_index: 1 };
        let inputs = SessionInputs { params: PARAMS, export: |_: &[u8]| Some([7; 32]) };
        let NegotiatedSession { settings, secret } = ends.session(&PARAMS.offer(2), inputs).unwrap();
        assert_eq!(settings.config.suite, Suite::Aes128Gcm);

        let mut session = Session::new(settings.config, &secret[..], Instant::now());
        let Some(Output::Seal(epoch)) = std::iter::from_fn(|| session.poll_output()).last() else {
            panic!("no keys for sending")
        };

        // RFC 9001, section 6.6.
        assert_eq!(epoch.keys[0].reserve(1 << 23), Ok(0));
        assert!(epoch.keys[0].reserve(1).is_err());
    }
}
