//! Distinguishes a restarted agent from a clone: an agent with a copy of a running agent's store.
//!
//! Both connect with the key of a linked peer and another *instance*, a random number per start. The UID,
//! which grows with each start, proves nothing: a clone's may be larger, and that of a restored store
//! smaller. So this peer tests whether the existing link is alive. The new connection waits for the result,
//! and is a *contender* in that time:
//!
//! | the existing link | the contender |
//! |---|---|
//! | has the contender's address and port, which two agents cannot share | replaces it at once |
//! | replies to a probe | is refused, and gives out no addresses |
//! | ends, at most 2 s after the probe if its agent is gone | becomes a link |
//!
//! The probe is a request for this peer's own advertisement. Every release replies to it. Other messages do
//! not count as a reply, because an agent may have sent them before it ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::codec::Kind;
use weave_proto::peer::{Hello, Message};

use super::Topology;
use crate::hello::{HelloSide, duplicate_identity_refusal, with_original};
use crate::links::{Link, Links};
use crate::{LinkId, LinkUp, Output};

/// The maximum number of messages that are kept per contender. Before its link is accepted, an agent sends an
/// advertisement, a digest, an offer, its VXLAN source address and possibly a probe. Later messages are
/// repetitions.
const MAX_KEPT_MESSAGES: usize = 5;

/// A connection that waits while another agent with the same identity has a link.
#[derive(Debug)]
pub(super) struct Contender {
    up: LinkUp,
    received: Vec<Message>,
    /// The last message of each kind from this node's data plane.
    unsent: BTreeMap<Kind, Message>,
}

impl Contender {
    /// Holds back a message until the connection becomes a link. It replaces an earlier one of its kind.
    pub(super) fn send_later(&mut self, message: Message) {
        self.unsent.insert(Kind::of(&message), message);
    }

    /// Keeps a received message until the connection becomes a link. Drops it after [`MAX_KEPT_MESSAGES`].
    pub(super) fn keep(&mut self, message: Message) {
        if self.received.len() < MAX_KEPT_MESSAGES {
            self.received.push(message);
        }
    }
}

/// All connections that wait.
#[derive(Debug, Default)]
pub(super) struct Contenders(BTreeMap<LinkId, Contender>);

impl Contenders {
    pub(super) fn get_mut(&mut self, link: LinkId) -> Option<&mut Contender> {
        self.0.get_mut(&link)
    }

    fn add(&mut self, up: LinkUp) {
        self.0.insert(up.link, Contender { up, received: Vec::new(), unsent: BTreeMap::new() });
    }

    /// Removes a contender, and returns its connection.
    pub(super) fn take_connection(&mut self, link: LinkId) -> Option<LinkUp> {
        Some(self.0.remove(&link)?.up)
    }

    /// Returns the links that contenders wait for.
    fn contested_links(&self, links: &Links) -> BTreeSet<LinkId> {
        let contested = self.0.values().flat_map(|contender| links.of_other_instance(&contender.up.hello));
        contested.map(|link| link.id).collect()
    }

    /// Removes the connections of other agents with the identity of the `original`.
    fn take_clones_of(&mut self, original: &Link) -> Vec<LinkUp> {
        self.remove_where(|hello| hello.name == original.peer() && hello.instance != original.hello.instance)
    }

    /// Removes the contenders for a peer's identity, and returns their connections.
    pub(super) fn remove_all(&mut self, peer: PeerName) -> Vec<LinkUp> {
        self.remove_where(|hello| hello.name == peer)
    }

    fn remove_where(&mut self, matches: impl Fn(&Hello) -> bool) -> Vec<LinkUp> {
        let removed = self.0.extract_if(.., |_, contender| matches(&contender.up.hello));
        removed.map(|(_, contender)| contender.up).collect()
    }

    /// Removes a contender that no longer waits for a link.
    fn take_unblocked(&mut self, links: &Links) -> Option<Contender> {
        let is_blocked =
            |contender: &Contender| links.of_other_instance(&contender.up.hello).next().is_some();
        let (&id, _) = self.0.iter().find(|(_, contender)| !is_blocked(contender))?;
        self.0.remove(&id)
    }
}

impl Topology {
    /// Makes a connection wait, and probes the links that it would replace.
    pub(super) fn add_contender(&mut self, up: LinkUp) {
        self.contenders.add(up);
        self.probe_contested_links();
    }

    /// Sends a probe on each link that a contender waits for.
    pub(super) fn probe_contested_links(&mut self) {
        for link in self.contenders.contested_links(&self.links) {
            let message = Message::AdvertisementRequest(vec![self.hello.name]);
            self.outputs.push_back(Output::Send { link, message });
        }
    }

    /// Handles the reply to a probe: refuses the contenders for this link's identity.
    pub(super) fn refuse_contenders(&mut self, link: LinkId, now: Instant) {
        let Some(original) = self.links.by_id(link).cloned() else { return };
        for up in self.contenders.take_clones_of(&original) {
            let refusal =
                duplicate_identity_refusal(original.side(), HelloSide { hello: &up.hello, key: up.key });
            self.refuse_link(&up, with_original(refusal, original.addr), now);
        }
    }

    /// Handles the contenders whose peer has no link of another instance any more, like new connections.
    pub(super) fn admit_contenders(&mut self, now: Instant) {
        while let Some(Contender { up, received, unsent }) = self.contenders.take_unblocked(&self.links) {
            let id = up.link;
            self.on_connection(up, now);
            for message in unsent.into_values() {
                self.send_when_admitted(id, message);
            }
            for message in received {
                if let Err(error) = self.on_message(id, message, now) {
                    tracing::debug!(%error, "ignoring an early message of a new link");
                }
            }
            // The remaining contenders for this identity wait for the new link.
            self.probe_contested_links();
        }
    }
}
