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

/// How long the own addresses count as current while pods lack a direct path. No link shows a change of the
/// second one.
const OWN_LIFETIME: Duration = Duration::from_secs(3600);

/// The IPv4 and IPv6 addresses of this peer, and of others.
#[derive(Debug, Default)]
pub(crate) struct Families {
    /// Where a hub has last seen this peer.
    pub(crate) own: Option<DualAddress>,
    /// When this peer last had links of both families with a hub. `None` if the second family is to be
    /// dialled.
    pub(crate) last_checked: Option<Instant>,
    peers: BTreeMap<PeerName, ReportedAddresses>,
}

/// The addresses that another peer has reported for itself.
#[derive(Debug)]
struct ReportedAddresses {
    addresses: DualAddress,
    since: Instant,
}

impl Families {
    /// Makes the second family due again if its last check is older than [`OWN_LIFETIME`].
    pub(crate) fn expire_check(&mut self, now: Instant) {
        self.last_checked.take_if(|last| *last + OWN_LIFETIME <= now);
    }

    /// Notes a peer's addresses. Any member can claim them, and each new one is dialled. So they change only
    /// once per [`QUIET_TIME`], the least interval between two attempts at hole punching.
    pub(crate) fn insert(&mut self, peer: PeerName, addresses: DualAddress, now: Instant) {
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
