//! Keeps unlisted keys out of a *locked* mesh: one that admits only the keys of its member list.
//!
//! The connection of an unlisted key is *held*: it is no link, and nothing is sent on it. It becomes a link
//! if a new list admits the key. Otherwise the caller refuses it. Advertisements and forwarded messages of
//! unlisted keys are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use weave_proto::codec::Kind;
use weave_proto::peer::members::{Denial, MemberList};
use weave_proto::peer::{Hello, MAX_PEERS, Message, Refusal, RefusalCode};
use weave_proto::{PeerKey, PeerName};

use super::Topology;
use crate::peers::MAX_REPORTED;
use crate::{LinkId, LinkUp, Output, Reason, ReasonKind};

/// The keys that may take part in the mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum AdmittedKeys {
    /// The mesh is not locked.
    #[default]
    All,
    /// This peer waits for its first list.
    None,
    /// The members of this list.
    Listed(Arc<MemberList>),
}

/// Why the connection of an unlisted key is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exclusion {
    /// The member list or the admin node denies the key.
    Denied(Denial),
    /// Nothing is decided yet. The text says what is missing.
    Undecided(&'static str),
}

impl Exclusion {
    /// Returns the refusal to send. Its text addresses the operator of the other node.
    fn refusal(self) -> Refusal {
        match self {
            Self::Denied(denial) => denial.into(),
            Self::Undecided(text) => Refusal { code: RefusalCode::AdmissionPending, text: text.to_owned() },
        }
    }
}

#[derive(Debug)]
struct HeldConnection {
    up: LinkUp,
    /// The last message of each kind with which the other end begins a link.
    received: BTreeMap<Kind, Message>,
    /// The last message of each kind from this node's data plane.
    unsent: BTreeMap<Kind, Message>,
}

#[derive(Debug, Default)]
pub(super) struct Members {
    admitted: AdmittedKeys,
    held: BTreeMap<LinkId, HeldConnection>,
    /// The links that have brought advertisements of unlisted peers. A list that admits those may follow.
    early: BTreeMap<PeerName, LinkId>,
}

impl Members {
    pub(super) const fn is_locked(&self) -> bool {
        !matches!(self.admitted, AdmittedKeys::All)
    }

    pub(super) fn admits(&self, name: PeerName, key: &PeerKey) -> bool {
        match &self.admitted {
            AdmittedKeys::All => true,
            AdmittedKeys::None => false,
            AdmittedKeys::Listed(list) => list.admits(name, key),
        }
    }

    pub(super) fn admits_name(&self, name: PeerName) -> bool {
        match &self.admitted {
            AdmittedKeys::All => true,
            AdmittedKeys::None => false,
            AdmittedKeys::Listed(list) => list.member(name).is_some(),
        }
    }

    fn list(&self) -> Option<&MemberList> {
        if let AdmittedKeys::Listed(list) = &self.admitted { Some(list) } else { None }
    }

    pub(super) fn hold(&mut self, up: LinkUp) {
        self.held.insert(up.link, HeldConnection { up, received: BTreeMap::new(), unsent: BTreeMap::new() });
    }

    pub(super) fn is_held(&self, link: LinkId) -> bool {
        self.held.contains_key(&link)
    }

    pub(super) fn take_held(&mut self, link: LinkId) -> Option<LinkUp> {
        Some(self.held.remove(&link)?.up)
    }

    /// Keeps a message of a held connection, if a link begins with such a message.
    pub(super) fn keep(&mut self, link: LinkId, message: Message) {
        if is_opening_message(&message)
            && let Some(held) = self.held.get_mut(&link)
        {
            held.received.insert(Kind::of(&message), message);
        }
    }

    /// Remembers where to request a dropped advertisement if a later list admits its peer.
    pub(super) fn note_early_advertisement(&mut self, name: PeerName, link: LinkId) {
        // Invented peers are never admitted, and would fill the table for good. A lost entry only delays the
        // advertisement until neighbours next compare what they have.
        if self.early.len() >= MAX_PEERS {
            self.early.clear();
        }
        self.early.insert(name, link);
    }
}

/// Returns whether a link begins with such a message. Larger ones would let a stranger fill the memory.
fn is_opening_message(message: &Message) -> bool {
    if let Message::Topology(advertisements) = message {
        advertisements.len() == 1
    } else if let Message::Digest(digest) = message {
        digest.advertisements.len() <= MAX_REPORTED
    } else {
        matches!(message, Message::Handshake(_) | Message::VxlanSource(_))
    }
}

impl Topology {
    /// Sets the admitted keys. Closes the links of all others, and forgets their peers. Returns those peers.
    pub fn set_admitted(&mut self, admitted: AdmittedKeys, now: Instant) -> Vec<PeerName> {
        if self.members.admitted == admitted {
            return Vec::new();
        }
        self.members.admitted = admitted;

        let unlisted = self.unlisted_peers();
        for &peer in &unlisted {
            self.cut_off(peer, now);
        }

        self.release_held(now);
        self.request_early_advertisements();
        self.finish_update(now);
        unlisted.into_iter().collect()
    }

    /// Returns the peers with an advertisement, a stored entry or a link whose key is not admitted.
    fn unlisted_peers(&self) -> BTreeSet<PeerName> {
        let advertised = self.peers.all().map(|peer| (peer.name, peer.key));
        let saved = self.peers.saved.iter().map(|peer| (peer.name, peer.key));
        let linked = self.links.in_use().chain(self.links.pending()).map(|link| (link.peer(), link.key));

        let mut unlisted = BTreeSet::new();
        for (name, key) in advertised.chain(saved).chain(linked) {
            if !self.members.admits(name, &key) {
                unlisted.insert(name);
            }
        }
        unlisted
    }

    /// Closes a held connection.
    pub fn refuse_held(&mut self, link: LinkId, exclusion: Exclusion, now: Instant) {
        let Some(up) = self.members.take_held(link) else { return };
        self.refuse_unlisted(&up, exclusion, now);
        self.finish_update(now);
    }

    /// Sends a message on a link, or when a waiting connection becomes one. Drops it if the connection has
    /// ended.
    pub fn send_when_admitted(&mut self, link: LinkId, message: Message) {
        if self.peer_of(link).is_some() {
            self.outputs.push_back(Output::Send { link, message });
        } else if let Some(held) = self.members.held.get_mut(&link) {
            held.unsent.insert(Kind::of(&message), message);
        } else if let Some(contender) = self.contenders.get_mut(link) {
            contender.send_later(message);
        }
    }

    fn refuse_unlisted(&mut self, up: &LinkUp, exclusion: Exclusion, now: Instant) {
        self.note_refused_link(up, self.local_reason(&up.hello, exclusion), now);
        self.outputs.push_back(Output::Close { link: up.link, refusal: exclusion.refusal() });
    }

    /// Closes all connections of a peer that is no longer admitted, and forgets it.
    fn cut_off(&mut self, peer: PeerName, now: Instant) {
        let is_revoked = self.members.list().is_some_and(|list| list.is_revoked(peer));
        let exclusion = Exclusion::Denied(if is_revoked { Denial::Revoked } else { Denial::NotMember });

        for link in self.links.remove_all(peer) {
            self.close(&link, exclusion.refusal());
            let reason = self.local_reason(&link.hello, exclusion);
            self.on_link_ended(&link, &reason, now);
        }
        for up in self.contenders.remove_all(peer) {
            self.refuse_unlisted(&up, exclusion, now);
        }

        self.peers.forget(peer);
        self.connector.invalidate();
        self.reports.add_peers([peer]);
        self.outputs.push_back(Output::KeyForgotten(peer));
    }

    /// Returns the refusal as this node's status shows it.
    fn local_reason(&self, hello: &Hello, exclusion: Exclusion) -> Reason {
        // A revoked node takes a new name when it learns of its removal. The list does not have that name, so
        // only the denial shows that the node was revoked.
        let is_denied_as_revoked = exclusion == Exclusion::Denied(Denial::Revoked);
        let code = exclusion.refusal().code;
        let (kind, state) = match self.members.list() {
            Some(list) if list.is_revoked(hello.name) || is_denied_as_revoked => {
                (ReasonKind::Revoked(code), "was revoked")
            }
            Some(_) => (ReasonKind::Refused(code), "is not a member of this locked mesh"),
            None => (
                ReasonKind::Refused(code),
                "has sent no member list with the admin key that this node trusts",
            ),
        };
        Reason::new(kind, format!("peer {}({}) {state}", hello.name, hello.nickname))
    }

    /// Handles the held connections of admitted keys like new ones.
    fn release_held(&mut self, now: Instant) {
        for (link, held) in std::mem::take(&mut self.members.held) {
            if !self.members.admits(held.up.hello.name, &held.up.key) {
                self.members.held.insert(link, held);
                continue;
            }

            self.on_connection(held.up, now);
            for message in held.unsent.into_values() {
                self.send_when_admitted(link, message);
            }
            for message in held.received.into_values() {
                if let Err(error) = self.handle_message(link, message, now) {
                    tracing::debug!(%error, "ignoring an early message of a new link");
                }
            }
        }
    }

    fn request_early_advertisements(&mut self) {
        for (name, link) in std::mem::take(&mut self.members.early) {
            if self.peer_of(link).is_none() {
                continue;
            }
            if self.members.admits_name(name) {
                self.outputs
                    .push_back(Output::Send { link, message: Message::AdvertisementRequest(vec![name]) });
            } else {
                self.members.early.insert(name, link);
            }
        }
    }
}
