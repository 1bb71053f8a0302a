//! Exchanges the allocator's state with the neighbours: merges what they send, and sends them the changes.
//!
//! The state has the *ring*, which says who owns each range of addresses. A *donation* is a signed transfer
//! of a range from its *giver* to another peer.
//!
//! If only donations are new, only these are sent. A receiver that cannot use them sends its state, and gets
//! what it lacks. Any other change is sent as the whole state. That is cheap too, because the encoder of a
//! link transmits only its difference from the last state on that link.
//!
//! The first split among two dozen peers changes the state a hundred times within seconds. So the first
//! change is sent at once, and later ones together after an interval that grows with the number of
//! neighbours. Where possible, a message leaves out what the neighbour has already received, from this peer
//! or from the source of the change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_ipam::ring::Added;
use weave_proto::PeerName;
use weave_proto::peer::ipam::{Donation, MAX_DONATIONS};
use weave_proto::peer::{IpamState, Message};
use weave_topology::LinkId;

use super::signers::givers;
use super::{ControlPlane, ModuleOutput};
use crate::Output;

/// Interval between two messages of a peer without neighbours.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// Each neighbour extends the interval by this.
const INTERVAL_PER_LINK: Duration = Duration::from_millis(5);
/// Each owner extends the interval by this, because a larger ring takes longer to merge. The link would not
/// slow the sender down, because it carries only small differences.
const INTERVAL_PER_OWNER: Duration = Duration::from_micros(50);
/// The minimum interval after a message with donations in a large mesh. A new donation makes each peer
/// compute its whole ring.
const LARGE_DONATIONS_INTERVAL: Duration = Duration::from_millis(500);

/// What a neighbour lacks of this peer's state.
#[derive(Clone)]
enum Lacking {
    Donations(Vec<Donation>),
    WholeState,
}

/// What is known of the state of a neighbour that is behind.
#[derive(Debug)]
enum NeighbourState {
    /// It needs only the difference from this state.
    Known(Box<IpamState>),
    /// It needs the whole state.
    Unknown,
}

/// One sending of changes to the neighbours.
#[derive(Debug)]
struct Round {
    sent_at: Instant,
    /// This peer's state at that time.
    state: IpamState,
    /// Whether the changes since the round before were donations, and nothing else.
    had_only_donations: bool,
}

/// Where the changes since the last round came from.
#[derive(Debug, Default)]
enum ChangeSource {
    #[default]
    Unchanged,
    /// Only from these peers, which also send them to their own neighbours.
    Peers(BTreeSet<PeerName>),
    /// This peer has made at least one.
    Local,
}

/// What the next round has to send.
#[derive(Debug, Default)]
struct Backlog {
    source: ChangeSource,
    /// The neighbours that lack a part of this state.
    behind: BTreeMap<PeerName, NeighbourState>,
    /// The donations that each neighbour has sent, and need not get.
    received_from: BTreeMap<PeerName, BTreeSet<Donation>>,
}

/// The changes to send, and the states that were sent.
#[derive(Debug, Default)]
pub(crate) struct IpamGossip {
    backlog: Backlog,
    last_round: Option<Round>,
    /// The digest of the last state that was sent on each link.
    digest_sent_on: BTreeMap<LinkId, u64>,
}

impl IpamGossip {
    /// Notes that this peer has changed the state.
    pub(crate) fn mark_changed_locally(&mut self) {
        self.backlog.source = ChangeSource::Local;
    }

    /// Notes a change of the state that this peer has received from `peer`.
    pub(crate) fn mark_changed_by(&mut self, peer: PeerName) {
        match &mut self.backlog.source {
            ChangeSource::Unchanged => self.backlog.source = ChangeSource::Peers(BTreeSet::from([peer])),
            ChangeSource::Peers(peers) => {
                peers.insert(peer);
            }
            ChangeSource::Local => {}
        }
    }

    /// Notes that a neighbour lacks an unknown part of the state. If its link breaks before the next round,
    /// the next link begins with a comparison.
    pub(crate) fn mark_behind(&mut self, peer: PeerName) {
        self.backlog.behind.insert(peer, NeighbourState::Unknown);
    }

    /// Like [`Self::mark_behind`], but the neighbour may get only what `their_state` lacks.
    fn mark_behind_with(&mut self, peer: PeerName, their_state: IpamState) {
        self.backlog.behind.insert(peer, NeighbourState::Known(Box::new(their_state)));
    }

    /// Forgets what was sent on a closed link, because it may not have arrived.
    pub(crate) fn drop_link(&mut self, link: LinkId) {
        self.digest_sent_on.remove(&link);
    }

    fn has_changes(&self) -> bool {
        !matches!(self.backlog.source, ChangeSource::Unchanged) || !self.backlog.behind.is_empty()
    }
}

impl ControlPlane {
    /// Merges a neighbour's state, unless a [rival key](super::keys) has signed it.
    pub(crate) fn on_ipam_state(&mut self, from: PeerName, state: IpamState, now: Instant) {
        if let Err(rival) = self.check_ring(from, &state, now) {
            self.note_rejected(from, &rival);
            return;
        }

        let result = self.ipam.handle_gossip(from, state.clone(), now);
        self.note_if_rejected(from, result);

        self.answer_ipam_state(from, state, now);
        self.run_until_idle(now);
    }

    /// Handles the outputs that follow a received state, up to the one with which the allocator finds the
    /// sender behind. That output lacks the sender's state, with which the reply can be only a difference.
    fn answer_ipam_state(&mut self, from: PeerName, their_state: IpamState, now: Instant) {
        while let Some(output) = self.poll_modules() {
            if let ModuleOutput::Ipam(weave_ipam::Output::GossipTo { peer, .. }) = &output
                && *peer == from
            {
                self.ipam_gossip.mark_behind_with(from, their_state);
                return;
            }
            self.on_module_output(output, now);
        }
    }

    /// Merges a neighbour's donations, unless a [rival key](super::keys) has signed one.
    pub(crate) fn on_donations(&mut self, from: PeerName, donations: &[Donation], now: Instant) {
        if let Err(rival) = self.check_signers(&givers(donations), now) {
            self.note_rejected(from, &rival);
            return;
        }

        match self.ipam.handle_donations(from, donations, now) {
            // No round is pending, so there is no message from which to leave them out.
            Ok(Added::Known) if !self.ipam_gossip.has_changes() => {}
            // The next message leaves out what this neighbour has sent itself.
            Ok(Added::New | Added::Known) => {
                let received = self.ipam_gossip.backlog.received_from.entry(from).or_default();
                // The limit bounds memory. A donation beyond it is merely sent back.
                let room = MAX_DONATIONS.saturating_sub(received.len());
                received.extend(donations.iter().take(room));
            }
            Ok(Added::Unusable) => self.ipam_gossip.mark_behind(from),
            Err(error) => self.note_rejected(from, &error),
        }
    }

    /// Returns the timer for the changes that wait. The first round needs none, because it is sent at once.
    pub(crate) fn next_ipam_send(&self) -> Option<Instant> {
        if self.ipam_gossip.has_changes() { self.end_of_ipam_interval() } else { None }
    }

    /// Returns the earliest time of the next round. `None` before the first one.
    fn end_of_ipam_interval(&self) -> Option<Instant> {
        let last_round = self.ipam_gossip.last_round.as_ref()?;

        let links = u32::try_from(self.topology.linked_peer_count()).unwrap_or(u32::MAX);
        let owners = u32::try_from(self.published.owner_count()).unwrap_or(u32::MAX);
        let mut interval = MIN_INTERVAL + INTERVAL_PER_LINK * links + INTERVAL_PER_OWNER * owners;
        if last_round.had_only_donations && self.topology.is_large() {
            interval = interval.max(LARGE_DONATIONS_INTERVAL);
        }
        Some(last_round.sent_at + interval)
    }

    /// Sends the changes if the interval has passed. Call this after all outputs of the modules are queued,
    /// because the state may contain something that must be stored first.
    pub(crate) fn send_ipam_changes(&mut self, now: Instant) {
        if !self.ipam_gossip.has_changes() || self.end_of_ipam_interval().is_some_and(|end| now < end) {
            return;
        }

        let since_last_round = self.begin_round(now);
        let Backlog { source, mut behind, mut received_from } = std::mem::take(&mut self.ipam_gossip.backlog);
        let links = self.links_to_inform(&source);
        for (peer, link) in self.topology.links().collect::<Vec<_>>() {
            let lacking = match behind.remove(&peer) {
                Some(NeighbourState::Known(their_state)) => self.lacking_in(&their_state),
                Some(NeighbourState::Unknown) => Lacking::WholeState,
                None if links.contains(&link) => since_last_round.clone(),
                None => continue,
            };
            // A neighbour without an entry has sent no donations.
            let received = received_from.remove(&peer).unwrap_or_default();
            self.send_lacking(link, lacking, &received);
        }
    }

    /// Notes a new round. Returns what a neighbour with the state of the last one lacks.
    fn begin_round(&mut self, now: Instant) -> Lacking {
        let lacking = match &self.ipam_gossip.last_round {
            Some(last_round) => self.lacking_in(&last_round.state),
            None => Lacking::WholeState,
        };
        let had_only_donations = matches!(&lacking, Lacking::Donations(new) if !new.is_empty());
        self.ipam_gossip.last_round =
            Some(Round { sent_at: now, state: self.ipam.state(), had_only_donations });
        lacking
    }

    /// Returns the links whose neighbours may get the changes only from this peer.
    fn links_to_inform(&self, source: &ChangeSource) -> BTreeSet<LinkId> {
        match source {
            ChangeSource::Unchanged => BTreeSet::new(),
            ChangeSource::Peers(peers) => {
                peers.iter().flat_map(|&peer| self.topology.uninformed_links(&[peer])).collect()
            }
            ChangeSource::Local => self.all_links().into_iter().collect(),
        }
    }

    /// Returns what a peer with this `state` lacks.
    fn lacking_in(&self, state: &IpamState) -> Lacking {
        match self.ipam.donations_since(state) {
            Some(donations) => Lacking::Donations(donations),
            None => Lacking::WholeState,
        }
    }

    /// Sends a neighbour what it lacks. A giver's donations are left out only if all of them were `received`
    /// from this neighbour, because a ring must never get a later one without the earlier ones.
    fn send_lacking(&mut self, link: LinkId, lacking: Lacking, received: &BTreeSet<Donation>) {
        if self.ipam_gossip.digest_sent_on.get(&link) == Some(&self.ipam.digest()) {
            return;
        }
        let Lacking::Donations(mut donations) = lacking else {
            self.send_ipam_state(link);
            return;
        };

        let new = donations.iter().filter(|donation| !received.contains(donation));
        let givers: BTreeSet<_> = new.map(|donation| donation.giver).collect();
        donations.retain(|donation| givers.contains(&donation.giver));
        if !donations.is_empty() {
            self.outputs.push_back(Output::Send { link, message: Message::Donations(donations) });
        }
    }

    /// Sends the state to a neighbour that has another one. The same event may have changed this peer's vote,
    /// as a new member list does. So the allocator's outputs come first, which store that vote.
    pub(crate) fn on_ipam_differs(&mut self, link: LinkId, now: Instant) {
        while let Some(output) = self.ipam.poll_output() {
            self.on_ipam(output, now);
        }
        self.send_ipam_state(link);
    }

    pub(crate) fn send_ipam_state(&mut self, link: LinkId) {
        self.ipam_gossip.digest_sent_on.insert(link, self.ipam.digest());
        self.outputs.push_back(Output::Send { link, message: Message::Ipam(Box::new(self.ipam.state())) });
    }
}
