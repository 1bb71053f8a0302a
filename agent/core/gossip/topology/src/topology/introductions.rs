//! Opens the NATs of two peers for each other before they dial (hole punching, RFC 5128; docs/adr/0028).
//!
//! A NAT lets in a packet only after one has left to its sender. A packet that comes too early also does
//! harm: a Linux router that accepts it reserves the port, and gives the node behind it another one. So the
//! two peers take turns. Each sends empty datagrams, *punches*, with a time to live (TTL) that grows from
//! turn to turn. They open the sender's own NATs before they reach those of the other peer. A message through
//! the mesh passes the turn:
//!
//! ```text
//!   A: punch, TTL 2 ── step 0 ──> B: punch, TTL 2
//!   A: punch, TTL 3 <── step 1 ──┘
//!        …
//!   A: dial ───────── step 12 ──> B: dial
//! ```
//!
//! The message has only the number of the step, so neither peer keeps any state of the exchange. Punches go
//! only to the addresses at which the peer's neighbours see it, or that it has from its hub (`families.rs`).
//! A firewall is opened like a NAT. `rounds.rs` says when an introduction is repeated.
//!
//! Two ports are opened: that of the link, and that of *sleeve*, the UDP transport for the pods' packets.

use std::net::SocketAddr;
use std::time::Instant;

use weave_proto::peer::{DualAddress, Features, Introduction, Reachability, RoutedBody};
use weave_proto::ports::SLEEVE_PORT;
use weave_proto::{PeerName, RateLimit, TokenBucket};

use super::Topology;
use crate::connector::needs_introduction;
use crate::demand::is_behind_router;
use crate::links::Link;
use crate::{Direction, Output, Punch};

/// A datagram with this TTL passes one router.
const FIRST_TTL: u8 = 2;
/// The NAT of an internet provider can be several routers away.
const LAST_TTL: u8 = 7;
/// The two peers take turns, so each TTL is used in two steps.
const STEPS_PER_TTL: u8 = 2;
/// Limits the steps of all introductions, whoever has asked for them. The burst is enough if both ends begin
/// for all pairs of a small mesh at once.
const STEP_LIMIT: RateLimit = RateLimit { per_second: 20, burst: 512 };

/// One turn of one peer in an introduction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Step(u8);

impl Step {
    /// Returns the other peer's step after this one. `None` at the end, and for a number beyond it.
    fn next(self) -> Option<Self> {
        if self < Self::LAST { Some(Self(self.0 + 1)) } else { None }
    }

    /// Returns the TTL of this step's punches. `None` if the peer dials in this step.
    fn punch_ttl(self) -> Option<u8> {
        if self < Self::FIRST_DIAL { Some(FIRST_TTL + self.0 / STEPS_PER_TTL) } else { None }
    }

    /// Returns whether this is the first step of the peer that takes it.
    const fn is_first_turn(self) -> bool {
        self.0 < STEPS_PER_TTL
    }

    /// The step with which a peer begins an introduction.
    const FIRST: Self = Self(0);
    /// The step in which the first peer dials.
    const FIRST_DIAL: Self = Self(STEPS_PER_TTL * (LAST_TTL - FIRST_TTL + 1));
    /// The step in which the other peer dials.
    const LAST: Self = Self(Self::FIRST_DIAL.0 + 1);
}

/// Makes the punches of introductions, at a limited rate.
#[derive(Debug)]
pub(super) struct HolePuncher {
    /// The UDP port from which this peer dials.
    port: u16,
    steps: TokenBucket,
}

impl HolePuncher {
    pub(super) const fn new(port: u16) -> Self {
        Self { port, steps: TokenBucket::new(STEP_LIMIT) }
    }

    /// Returns the punches of a step: for the link, and for sleeve.
    const fn punches(&self, to: SocketAddr, ttl: u8) -> [Punch; 2] {
        [Punch { from_port: self.port, to, ttl }, sleeve_punch(to, ttl)]
    }
}

impl Topology {
    /// Takes the first step of the introductions that the connector needs.
    pub(super) fn begin_introductions(&mut self, now: Instant) {
        for peer in self.connector.take_introductions() {
            self.take_step(peer, Step::FIRST, now);
        }
    }

    /// Takes the step after the one that a peer has taken.
    pub(super) fn on_introduction(&mut self, from: PeerName, introduction: Introduction, now: Instant) {
        let taken = Step(introduction.step);
        if taken == Step::FIRST {
            self.connector.join_round(now);
        }
        if let Some(step) = taken.next() {
            self.take_step(from, step, now);
        }
    }

    /// Punches or dials, as the step demands, and passes the turn to the other peer.
    fn take_step(&mut self, peer: PeerName, step: Step, now: Instant) {
        // Without an address, this peer cannot open its NAT. It begins an introduction itself once it has
        // one.
        let Some(addresses) = self.snapshot.addresses(peer) else { return };
        if self.links.has_udp(peer) {
            return;
        }
        if let Err(wait) = self.hole_puncher.steps.take(1, now) {
            tracing::trace!(%peer, step = step.0, ?wait, "dropping an introduction above the rate limit");
            return;
        }

        if let Some(ttl) = step.punch_ttl() {
            // A public peer has nothing to open, and its punches could reach a nested NAT before the other
            // peer's do.
            if self.has_router_in_any_family() {
                let unseen = self.connector.families().unseen(peer, addresses);
                for &addr in addresses.iter().chain(&unseen) {
                    self.outputs.extend(self.hole_puncher.punches(addr, ttl).map(Output::Punch));
                }
            }
            self.connector.on_introduction_step(peer, now);
        } else {
            self.connector.on_introduced(peer, now);
        }
        self.pass_turn(peer, step);
    }

    /// Tells the other peer that this one has taken `step`.
    fn pass_turn(&mut self, peer: PeerName, step: Step) {
        // In its first turn, each peer sends its addresses in both families, so that the other punches to
        // both.
        if step.is_first_turn()
            && let Some(own) = self.connector.families().own
        {
            self.send_routed(peer, RoutedBody::Reachability(Reachability::SenderAt(own)));
        }
        if step.next().is_some() {
            // If the message is lost, another introduction follows later.
            self.send_routed(peer, RoutedBody::Introduction(Introduction { step: step.0 }));
        }
    }

    /// Returns whether this peer is behind NAT or a firewall, in the family of its links or in the other one.
    fn has_router_in_any_family(&self) -> bool {
        if is_behind_router(self.own.features()) {
            return true;
        }
        let Some(DualAddress(seen_ipv4, _)) = self.connector.families().own else { return false };
        self.own.local() != Some(SocketAddr::V4(seen_ipv4))
    }

    /// Opens this peer's NAT for the sleeve packets of a peer that it has dialled, which may send first. It
    /// does so for each link by IPv4, because at its first link, this peer does not know whether it is behind
    /// NAT.
    pub(super) fn punch_for_sleeve(&mut self, link: &Link) {
        if let Some(addr) = link.udp_addr().filter(SocketAddr::is_ipv4)
            && link.hello.features.has(Features::SLEEVE)
            && link.direction == Direction::Outbound
        {
            self.outputs.push_back(Output::Punch(sleeve_punch(addr, LAST_TTL)));
        }
    }

    /// Returns whether packets for a peer without a link must not go to its address, because no introduction
    /// has opened its NAT.
    pub fn awaits_introduction(&self, peer: PeerName) -> bool {
        let Some(saved) = self.peers.saved.get(peer) else { return false };
        // If a link is not wanted, no introduction comes. In a large mesh, only traffic across a NAT asks for
        // a link.
        let is_wanted = if self.is_sparse(saved) {
            self.obstacle(peer).is_some()
        } else {
            self.connector.dials_all(self.snapshot.reached_count())
        };
        is_wanted && saved.underlay.is_some_and(|addr| needs_introduction(self.view(), peer, addr))
    }
}

/// Returns the punch for the method `sleeve` to the peer at `addr`. It works only if the peer's NAT keeps
/// ports.
const fn sleeve_punch(addr: SocketAddr, ttl: u8) -> Punch {
    Punch { from_port: SLEEVE_PORT, to: SocketAddr::new(addr.ip(), SLEEVE_PORT), ttl }
}
