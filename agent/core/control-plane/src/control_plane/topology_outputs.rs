//! Passes each output of the topology to another module, or to the control plane's queue.

use std::time::Instant;

use weave_members::ConnectionId;
use weave_proto::PeerName;
use weave_proto::peer::{Message, PodAddress, SpaceMessage};
use weave_topology::LinkId;

use super::ControlPlane;
use super::signers::signers;
use crate::{Notice, Output, StoreOp};

impl ControlPlane {
    pub(super) fn on_topology(&mut self, output: weave_topology::Output, now: Instant) {
        use weave_topology::Output as Event;
        match output {
            Event::Hello(hello) => self.outputs.push_back(Output::Hello(hello)),
            Event::Send { link, message } => self.send_for_topology(link, message),
            Event::Dial { dial, addr } => self.outputs.push_back(Output::Dial { dial, addr }),
            Event::DialTcp { dial, target } => self.outputs.push_back(Output::DialTcp { dial, target }),
            Event::Punch(punch) => self.outputs.push_back(Output::Punch(punch)),
            Event::Watch(link, watch) => self.outputs.push_back(Output::Watch(link, watch)),
            Event::Resolve(target) => self.outputs.push_back(Output::Resolve(target)),
            Event::Close { link, refusal } => {
                // The gate needs only the refusals that this peer receives.
                self.forget_link(link, None, now);
                self.outputs.push_back(Output::Close { link, refusal });
            }
            Event::PersistTargets(targets) => {
                self.persist(StoreOp::Targets(targets));
                self.unpublished.note_other();
            }
            Event::PersistPeers(mut peers) => {
                // A neighbour that does not know of a removal yet may still send the removed peer's
                // advertisement.
                peers.retain(|peer| !self.removals.is_forgotten(peer.name));
                self.persist(StoreOp::Peers(peers));
                // The features of a peer decide what its listing means.
                self.outputs.push_back(Output::LabelsChanged);
                self.follow_older_peers();
            }
            Event::PeersGivenUp(peers) => self.on_peers_given_up(peers),
            Event::PeersChanged(peers) => {
                self.reachable.invalidate(peers);
                self.removals.invalidate();
            }
            Event::KeyForgotten(peer) => self.on_key_forgotten(peer),
            Event::LinksChanged => self.unpublished.note_other(),
            Event::IpamDiffers { link } => self.on_ipam_differs(link, now),
            Event::Space(message) => self.on_space_message(message.src, message.body, now),
            Event::Handshake { from, message } => self.on_handshake(from, message, now),
            Event::LinkHandshake { link, message } => {
                self.outputs.push_back(Output::LinkHandshake { link, message });
            }
            Event::RosterCheck { from, check } => self.on_roster_check(from, check, now),
            Event::Admission { from, message } => self.gate.handle_admission(from, message),
            Event::Query(message) => self.queries.handle_message(message.src, message.body, now),
            Event::Terms { from, terms } => {
                self.overlay.handle_terms(from, terms, now);
                self.unpublished.note_other();
            }
            Event::VxlanSource { from, addr } => {
                self.overlay.handle_vxlan_source(from, addr, now);
                self.unpublished.note_other();
            }
            Event::PodAddresses { src, pods } => self.on_pod_addresses(src, pods),
            Event::Notify(notice) => {
                if matches!(notice, weave_topology::Notice::DuplicateIdentity(_)) {
                    self.refuse_address_requests(now);
                }
                self.outputs.push_back(Output::Notify(Notice::Topology(notice)));
            }
        }
    }

    fn send_for_topology(&mut self, link: LinkId, message: Message) {
        // Member lists are compared together with the advertisements, so they wake no idle link.
        if matches!(message, Message::Summary(_)) {
            self.gate.repeat_inventory(ConnectionId(link.0));
        }
        self.outputs.push_back(Output::Send { link, message });
    }

    fn on_pod_addresses(&mut self, src: PeerName, mut pods: Vec<PodAddress>) {
        // A member must not claim the addresses of other nodes' pods.
        pods.retain(|pod| self.is_owner(src, pod));
        if !pods.is_empty() {
            self.outputs.push_back(Output::PodAddresses(pods));
        }
    }

    /// Passes another peer's request for addresses, or its reply to one, to the allocator.
    fn on_space_message(&mut self, from: PeerName, message: SpaceMessage, now: Instant) {
        // Another agent with this identity may give away the same addresses. Without a reply, the sender asks
        // another peer.
        if matches!(message, SpaceMessage::Request { .. }) && self.topology.duplicate_identity(now).is_some()
        {
            return;
        }
        if let SpaceMessage::Granted { state, .. } = &message
            && let Err(rival) = self.check_signers(&signers(state), now)
        {
            self.note_rejected(from, &rival);
            return;
        }
        let result = self.ipam.handle_directed(from, message, now);
        self.note_if_rejected(from, result);
    }

    /// Forgets peers that have been unreachable for so long that the topology no longer dials them.
    fn on_peers_given_up(&mut self, mut peers: Vec<PeerName>) {
        // Keep the paths to owners of addresses, because their pods may still run.
        let ranges = self.ipam.ranges();
        peers.retain(|peer| !ranges.contains_key(peer));
        self.topology.forget_peers(&peers);
        if !peers.is_empty() {
            self.reachable.invalidate(peers.iter().copied());
            self.persist(StoreOp::ForgetPeers(peers));
        }
    }
}
