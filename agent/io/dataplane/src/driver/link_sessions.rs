//! Opens a session for each link, with keys from the link's TLS secret.
//!
//! Both peers send an *offer* with their parameters. [`weave_sessions::offers`] decides when, and derives the
//! session. An *index* is the number by which this node identifies a session. The *engine* is
//! [`crate::sleeve`], which encrypts the packets.

use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::{Message, SessionOffer};
use weave_proto::ports::SLEEVE_PORT;
use weave_sessions::LinkEnd;
use weave_sessions::offers::{KeyLink, NegotiatedSession, OfferAction, OfferParams, SessionInputs};
use weave_sleeve::keys::Suite;
use weave_topology::LinkId;

use super::{Driver, DriverEvent, Tunnel, random_index};

impl Driver {
    pub(super) fn on_link_up(&mut self, id: LinkId, link: KeyLink, now: Instant) {
        self.underlay.invalidate_one(link.address);
        self.links.link_up(id, link);
        self.links.assign_index(id, &self.sessions, random_index, now);
        self.send_offers(now);
        self.mark_dirty();
    }

    pub(super) fn on_link_down(&mut self, link: LinkId, end: LinkEnd, now: Instant) {
        self.links.link_down(link);
        self.sessions.link_down(link, end, now);
        self.quic_connector.link_down(link, end, now);
        self.run_quic_actions(now);
        self.mark_dirty();
    }

    pub(super) fn on_offer(&mut self, link: LinkId, peer: PeerName, offer: SessionOffer) {
        match self.links.on_peer_offer(link, peer, offer) {
            OfferAction::Confirm(index) => self.send_key_confirmation(index),
            OfferAction::Negotiate => self.open_negotiated_session(link),
            OfferAction::Ignore => {}
        }
    }

    /// Gives each link a session with a new index, after the engine has lost its keys.
    pub(super) fn reopen_link_sessions(&mut self, now: Instant) {
        for link in self.links.ids() {
            self.links.assign_index(link, &self.sessions, random_index, now);
            self.open_negotiated_session(link);
        }
        self.send_offers(now);
    }

    pub(super) fn send_offers(&mut self, now: Instant) {
        let Ok(tunnel) = &self.tunnel else { return };
        for (link, offer) in self.links.take_due_offers(self.offer_params(tunnel), &self.sessions, now) {
            self.emit(DriverEvent::Link(link, Message::Offer(offer)));
        }
    }

    /// Opens the session of a link if both peers have sent an offer.
    fn open_negotiated_session(&mut self, link: LinkId) {
        let Ok(tunnel) = &self.tunnel else { return };
        let Some(KeyLink { udp_port, .. }) = self.links.link(link) else { return };
        let now = Instant::now();
        let inputs = SessionInputs {
            params: self.offer_params(tunnel),
            export: |context: &[u8]| self.keys.export(link, context),
        };
        let negotiated = self.links.negotiate(link, inputs, &mut self.sessions, now);
        let Some(NegotiatedSession { settings, secret }) = negotiated else {
            // If the negotiation has failed, `links` has the error, which the router must get.
            self.mark_dirty();
            return;
        };

        if self.sessions.contains(settings.index) {
            tunnel.engine.close_session(settings.index);
        }
        tunnel.engine.open_session(settings, &secret[..], now);
        if let Some(port) = udp_port {
            tunnel.engine.set_remote_link_port(settings.index, port);
        }
        self.sessions.open(settings, Some(link), now);
        // The tick sends the peer the first record of the new session.
        self.on_tick();
    }

    pub(super) fn offer_params(&self, tunnel: &Tunnel) -> OfferParams {
        let port = if self.settings.accepts_udp { Some(SLEEVE_PORT) } else { None };
        OfferParams { suites: suites(), queues: tunnel.queues, port }
    }
}

/// Returns the ciphers that this processor supports well, fastest first.
fn suites() -> &'static [Suite] {
    #[cfg(any(target_arch = "x86_64", target_arch = "x86"))]
    let has_aes = std::arch::is_x86_feature_detected!("aes");
    #[cfg(target_arch = "aarch64")]
    let has_aes = std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "x86", target_arch = "aarch64")))]
    let has_aes = false;
    Suite::offered(has_aes)
}
