//! Keeps the addresses of peers that have both IPv4 and IPv6, so that two peers behind NAT or firewalls can
//! use any family that they share.
//!
//! Such a peer joins the mesh by dialling a *hub*, a target of the operator. An advertisement has one address
//! per link, so the mesh knows the peer only in the family of that link. The peer therefore also dials the
//! hub in the *second family*. While that duplicate link exists, the hub sees both addresses, and reports
//! them to the peer. The peer passes them on to each peer with which it begins hole punching.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::peer::DualAddress;

use crate::rounds::QUIET_TIME;

/// How long the result of a [`Check`] is trusted. No link in the second family stays open, so only another
/// check shows that this peer's address there has changed.
const CHECK_LIFETIME: Duration = Duration::from_secs(3600);

/// The dial in the second family, by which this peer learns both of its addresses from a hub.
#[derive(Debug, Default)]
enum Check {
    #[default]
    Due,
    DoneAt(Instant),
}

/// The IPv4 and IPv6 addresses of this peer, and of others.
#[derive(Debug, Default)]
pub(crate) struct Families {
    /// Where a hub has last seen this peer.
    pub(crate) own: Option<DualAddress>,
    check: Check,
    peers: BTreeMap<PeerName, ReportedAddresses>,
}

/// The addresses that another peer has reported for itself.
#[derive(Debug)]
struct ReportedAddresses {
    addresses: DualAddress,
    since: Instant,
}

impl Families {
    /// Returns whether a hub is to be dialled in the second family.
    pub(crate) const fn is_check_due(&self) -> bool {
        matches!(self.check, Check::Due)
    }

    pub(crate) const fn request_check(&mut self) {
        self.check = Check::Due;
    }

    /// Notes that this peer has links of both families with a hub.
    pub(crate) const fn on_checked(&mut self, now: Instant) {
        self.check = Check::DoneAt(now);
    }

    /// Makes the check due again if the last one is older than [`CHECK_LIFETIME`].
    pub(crate) fn expire_check(&mut self, now: Instant) {
        if matches!(self.check, Check::DoneAt(last) if last + CHECK_LIFETIME <= now) {
            self.request_check();
        }
    }

    /// Takes the addresses that a peer reports, unless its last accepted report is younger than
    /// [`QUIET_TIME`], the least interval between two attempts at hole punching. Any member can forge a
    /// report, and each new address is dialled, so their rate must be limited.
    pub(crate) fn on_report(&mut self, peer: PeerName, addresses: DualAddress, now: Instant) {
        if self.peers.get(&peer).is_none_or(|known| known.since + QUIET_TIME <= now) {
            self.peers.insert(peer, ReportedAddresses { addresses, since: now });
        }
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(PeerName) -> bool) {
        self.peers.retain(|&peer, _| keep(peer));
    }

    /// Returns the addresses of a peer that are not among those at which its neighbours have `seen` it.
    pub(crate) fn unseen(&self, peer: PeerName, seen: &[SocketAddr]) -> Vec<SocketAddr> {
        let Some(reported) = self.peers.get(&peer) else { return Vec::new() };
        reported.addresses.both().into_iter().filter(|addr| !seen.contains(addr)).collect()
    }
}
