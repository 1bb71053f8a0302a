//! Remembers the link of each request for addresses, so that the answer returns the same way.
//!
//! A new peer can reach the others before its advertisement reaches them. They have no route back to it yet,
//! so the answer to its first request would be lost.

use std::collections::VecDeque;

use weave_proto::PeerName;
use weave_proto::peer::{IpamUnicast, Message, SpaceMessage};

use crate::LinkId;

/// The maximum number of unanswered requests that are remembered. The answers to older ones follow the normal
/// routes.
const MAX_REQUESTS: usize = 256;

/// The unanswered requests, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct ReturnLinks(VecDeque<Request>);

#[derive(Debug)]
struct Request {
    sender: PeerName,
    /// A number that the answer repeats.
    token: u64,
    link: LinkId,
}

impl ReturnLinks {
    /// Remembers the link on which a request has arrived. Ignores all other messages.
    pub(crate) fn on_received(&mut self, link: LinkId, unicast: &IpamUnicast) {
        let SpaceMessage::Request { token, .. } = unicast.body else { return };
        if self.0.len() == MAX_REQUESTS {
            self.0.pop_front();
        }
        self.0.push_back(Request { sender: unicast.src, token, link });
    }

    /// Forgets the request that a message answers, and returns its link.
    pub(crate) fn take(&mut self, message: &Message) -> Option<LinkId> {
        let Message::Directed(IpamUnicast { dst, body, .. }) = message else { return None };
        let (SpaceMessage::Granted { token, .. } | SpaceMessage::Denied { token }) = body else {
            return None;
        };
        let at = self.0.iter().position(|request| request.sender == *dst && request.token == *token)?;
        self.0.remove(at).map(|request| request.link)
    }
}
