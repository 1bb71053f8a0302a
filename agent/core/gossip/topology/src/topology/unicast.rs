//! Sends, forwards and receives the messages that are addressed to one peer, which need not be a neighbour.

use std::time::Instant;

use weave_proto::peer::{FrameUnicast, Message, RoutedBody, Unicast};
use weave_proto::{PeerName, codec};

use super::Topology;
use crate::{LinkId, Output, Unroutable};

impl Topology {
    /// Sends a message to another peer, through others if necessary. `wrap` is its variant of [`Message`].
    ///
    /// # Errors
    /// Returns an error if the peer is unreachable.
    pub fn send_unicast<Body>(
        &mut self,
        unicast: Unicast<Body>,
        wrap: fn(Unicast<Body>) -> Message,
    ) -> Result<(), Unroutable> {
        let dst = unicast.dst;
        let message = wrap(unicast);

        // The answer to a request for addresses returns to the neighbour from which the request came.
        let neighbour = self.return_links.take(&message).and_then(|link| self.peer_of(link));
        let link = self.link_towards(neighbour.unwrap_or(dst)).ok_or(Unroutable(dst))?.id;
        self.outputs.push_back(Output::Send { link, message });
        Ok(())
    }

    /// Returns the message if it is addressed to this peer. Forwards it otherwise, unless it runs in a loop:
    /// it has come back to its sender, or has no hops left.
    /// Messages from a peer that the member list does not admit are dropped.
    pub(super) fn receive_unicast<Body>(
        &mut self,
        unicast: Unicast<Body>,
        wrap: fn(Unicast<Body>) -> Message,
    ) -> Option<Unicast<Body>> {
        if !self.members.admits_name(unicast.src) {
            tracing::debug!(src = %unicast.src, "dropping a message of a peer that is no member");
            return None;
        }

        let is_for_me = unicast.dst == self.me();
        if unicast.src == self.me() || (unicast.hops_left == 0 && !is_for_me) {
            tracing::debug!(src = %unicast.src, dst = %unicast.dst, "dropping a message that runs in a loop");
            return None;
        }
        if is_for_me {
            return Some(unicast);
        }

        let forwarded = Unicast { hops_left: unicast.hops_left - 1, ..unicast };
        if let Err(error) = self.send_unicast(forwarded, wrap) {
            tracing::debug!(%error, "cannot forward a message");
        }
        None
    }

    /// Sends a message to another peer through the mesh. It is lost if there is no route.
    pub fn send_routed(&mut self, to: PeerName, body: RoutedBody) {
        let body = match codec::encode_routed(body) {
            Ok(frame) => frame,
            Err(error) => {
                tracing::error!(%error, "cannot encode a routed message");
                return;
            }
        };

        let unicast = FrameUnicast { src: self.me(), dst: to, hops_left: FrameUnicast::MAX_HOPS, body };
        // A later hop can lack a route as well, and does not report that. So each sender has to cope with a
        // lost message anyway.
        if let Err(error) = self.send_unicast(unicast, Message::Routed) {
            tracing::debug!(%error, "cannot send a routed message");
        }
    }

    /// Decodes a frame that the mesh has brought to this peer, and passes it to its module.
    pub(super) fn on_routed(&mut self, link: LinkId, from: PeerName, frame: &[u8], now: Instant) {
        let body = match codec::decode_routed(frame) {
            Ok(body) => body,
            Err(error) => {
                tracing::debug!(peer = %from, %error, "ignoring an invalid message through the mesh");
                return;
            }
        };
        match body {
            RoutedBody::Introduction(introduction) => self.on_introduction(from, introduction, now),
            RoutedBody::Reachability(message) => self.on_reachability(link, from, message, now),
            RoutedBody::Handshake(message) => self.outputs.push_back(Output::Handshake { from, message }),
            RoutedBody::RosterCheck(check) => self.outputs.push_back(Output::RosterCheck { from, check }),
            RoutedBody::Admission(message) => self.outputs.push_back(Output::Admission { from, message }),
        }
    }
}
