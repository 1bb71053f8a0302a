//! Passes each output of the allocator to another module, or to the control plane's queue.

use std::time::Instant;

use weave_ipam::{Answer, RequestError, RequestId};
use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::{IpamUnicast, Message};

use super::ControlPlane;
use super::requests::EXPOSE_REQUEST;
use crate::{Notice, Output, StoreOp};

impl ControlPlane {
    pub(super) fn on_ipam(&mut self, output: weave_ipam::Output, now: Instant) {
        use weave_ipam::Output as Event;
        match output {
            Event::Persist(ops) => {
                self.outputs.push_back(Output::Persist(ops.into_iter().map(StoreOp::Ipam).collect()));
            }
            Event::Gossip { received_from: Some(peer), .. } => self.ipam_gossip.mark_changed_by(peer),
            Event::Gossip { received_from: None, .. } => self.ipam_gossip.mark_changed_locally(),
            Event::GossipTo { peer, .. } => self.ipam_gossip.mark_behind(peer),
            Event::Directed { to, body } => {
                let message = IpamUnicast { src: self.me, dst: to, hops_left: IpamUnicast::MAX_HOPS, body };
                if let Err(error) = self.topology.send_unicast(message, Message::Directed) {
                    // The allocator asks another peer later.
                    tracing::debug!(%error, "cannot send a message of the allocator");
                }
            }
            Event::Reply { request: EXPOSE_REQUEST, result } => {
                self.on_own_address_reply(result, now);
            }
            Event::Reply { request, result } => self.on_reply(request, result),
            Event::RangesChanged => {
                self.unpublished.note_ranges();
                // Containers count only at the addresses of the peer that lists them.
                self.outputs.push_back(Output::LabelsChanged);
            }
            Event::Lost(allocations) => {
                if allocations.iter().any(|lost| lost.key == AttachmentKey::expose()) {
                    self.own_addresses.on_lost(now);
                }
                self.outputs.push_back(Output::Lost(allocations));
            }
            Event::FreeHint(free) => self.own_addresses.set_free(free),
            Event::Notify(notice) => {
                if matches!(notice, weave_ipam::Notice::OwnRanges(_)) {
                    self.unpublished.note_urgent();
                }
                self.outputs.push_back(Output::Notify(Notice::Ipam(notice)));
            }
        }
    }

    /// Handles the reply to the control plane's own request for the node's address. No caller waits for an error, so
    /// the request is repeated later, whatever has prevented it.
    fn on_own_address_reply(&mut self, result: Result<Answer, RequestError>, now: Instant) {
        match result {
            Ok(Answer::Allocated { allocation, .. }) => self.own_addresses.on_assigned(allocation.address),
            Ok(answer) => {
                tracing::debug!(?answer, "unexpected reply to the request for the node's address");
                self.own_addresses.on_refused(now);
            }
            Err(error) => {
                tracing::debug!(%error, "cannot allocate the node's address");
                self.own_addresses.on_refused(now);
            }
        }
        self.unpublished.note_other();
    }

    /// Passes a reply on to the caller that has made the request.
    fn on_reply(&mut self, request: RequestId, result: Result<Answer, RequestError>) {
        self.address_requests.remove(&request);
        if result.as_ref().is_ok_and(changes_node_addresses) {
            self.unpublished.note_other();
        }
        self.outputs.push_back(Output::Reply { request, result });
    }
}

/// Returns whether an answer adds or removes an address of the node itself.
fn changes_node_addresses(answer: &Answer) -> bool {
    match answer {
        Answer::Allocated { allocation, .. } => allocation.key.is_reserved(),
        Answer::Freed(allocations) => allocations.iter().any(|allocation| allocation.key.is_reserved()),
        Answer::Found(_) | Answer::Removed { .. } => false,
    }
}
