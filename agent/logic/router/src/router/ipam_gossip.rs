//! Sends changes of the allocator's state to the neighbours.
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

use super::keys::givers;
use super::{ModuleOutput, Router};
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
    /// The neighbours that lack a part of this state, with their state if it is known.
    behind: BTreeMap<PeerName, Option<IpamState>>,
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
    /// Notes a change of the state. `learned_from` is `None` if this peer has made it.
    pub(crate) fn mark_changed(&mut self, learned_from: Option<PeerName>) {
        let source = &mut self.backlog.source;
        match (learned_from, &mut *source) {
            (None, _) => *source = ChangeSource::Local,
            (Some(peer), ChangeSource::Unchanged) => *source = ChangeSource::Peers(BTreeSet::from([peer])),
            (Some(peer), ChangeSource::Peers(peers)) => {
                peers.insert(peer);
            }
            (Some(_), ChangeSource::Local) => {}
        }
    }

    /// Notes that a neighbour lacks a part of the state. If its link breaks first, the next one begins with a
    /// comparison. If `their_state` is known, the neighbour may get only that part.
    pub(crate) fn mark_behind(&mut self, peer: PeerName, their_state: Option<IpamState>) {
        self.backlog.behind.insert(peer, their_state);
    }

    /// Forgets what was sent on a closed link, because it may not have arrived.
    pub(crate) fn drop_link(&mut self, link: LinkId) {
        self.digest_sent_on.remove(&link);
    }

    fn has_changes(&self) -> bool {
        !matches!(self.backlog.source, ChangeSource::Unchanged) || !self.backlog.behind.is_empty()
    }
}

impl Router {
    pub(crate) fn on_ipam_state(&mut self, from: PeerName, state: IpamState, now: Instant) {
        if let Err(rival) = self.check_ring(from, &state, now) {
            self.note_rejected(from, &rival);
            return;
        }

        let result = self.ipam.handle_gossip(from, state.clone(), now);
        self.note_if_rejected(from, result);

        // If the allocator finds the sender behind, keep its state, so that it gets only what it lacks.
        while let Some(output) = self.poll_modules() {
            if matches!(output, ModuleOutput::Ipam(weave_ipam::Output::GossipTo { peer, .. }) if peer == from)
            {
                self.ipam_gossip.mark_behind(from, Some(state));
                break;
            }
            self.on_module_output(output, now);
        }
        self.run_until_idle(now);
    }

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
            Ok(Added::Unusable) => self.ipam_gossip.mark_behind(from, None),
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
                Some(their_state) => self.lacking_in(their_state),
                None if links.contains(&link) => since_last_round.clone(),
                None => continue,
            };
            self.send_lacking(link, lacking, &received_from.remove(&peer).unwrap_or_default());
        }
    }

    /// Notes a new round. Returns what a neighbour with the state of the last one lacks.
    fn begin_round(&mut self, now: Instant) -> Lacking {
        let last_round = self.ipam_gossip.last_round.take();
        let lacking = self.lacking_in(last_round.map(|round| round.state));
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

    /// Returns what a peer with this `state` lacks. If its state is unknown, it needs the whole one.
    fn lacking_in(&self, state: Option<IpamState>) -> Lacking {
        match state.and_then(|state| self.ipam.donations_since(&state)) {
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
