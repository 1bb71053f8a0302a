//! Lists the links that are up, and the source address of VXLAN packets that each one has last reported.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_proto::PeerName;
use weave_sleeve::keys::Role;
use weave_topology::LinkId;

use crate::address::RemoteAddress;

/// A link on which keys are negotiated.
#[derive(Debug, Clone, Copy)]
pub struct KeyLink {
    /// The peer at the other end.
    pub peer: PeerName,
    /// Whether this peer dialled the link or accepted it.
    pub role: Role,
    /// The peer's address.
    pub address: IpAddr,
    /// The peer's UDP port for links. `None` if the link uses TCP. Then no record is sent to the address by
    /// UDP.
    pub udp_port: Option<u16>,
}

impl KeyLink {
    /// Returns where the peer receives records, if it offers this port.
    pub(crate) fn remote(&self, offered_port: Option<u16>) -> RemoteAddress {
        // The address of a link by TCP may be that of a proxy, so the offered port is of no use.
        RemoteAddress::new(self.address, self.udp_port.and(offered_port))
    }
}

#[derive(Debug)]
struct LinkEntry {
    link: KeyLink,
    /// The source address of VXLAN packets that was last sent to the peer.
    vxlan_source: Option<IpAddr>,
}

#[derive(Debug, Default)]
pub(crate) struct LinkTable {
    all: BTreeMap<LinkId, LinkEntry>,
}

impl LinkTable {
    pub(crate) fn link_up(&mut self, id: LinkId, link: KeyLink) {
        self.all.insert(id, LinkEntry { link, vxlan_source: None });
    }

    pub(crate) fn link_down(&mut self, link: LinkId) {
        self.all.remove(&link);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn peers(&self) -> BTreeSet<PeerName> {
        self.all.values().map(|entry| entry.link.peer).collect()
    }

    pub(crate) fn leading_to(&self, peer: PeerName) -> impl Iterator<Item = LinkId> {
        self.all.iter().filter(move |(_, entry)| entry.link.peer == peer).map(|(&id, _)| id)
    }

    pub(crate) fn link(&self, id: LinkId) -> Option<KeyLink> {
        Some(self.all.get(&id)?.link)
    }

    /// Returns the links whose peers must receive the new source address of this node's VXLAN packets.
    /// `source` returns the source address that the kernel selects for a destination. The returned addresses
    /// count as sent.
    pub(crate) fn take_new_sources(
        &mut self,
        mut source: impl FnMut(IpAddr) -> Option<IpAddr>,
    ) -> Vec<(LinkId, IpAddr)> {
        let mut changed = Vec::new();
        for (&id, entry) in &mut self.all {
            if let Some(addr) = source(entry.link.address)
                && entry.vxlan_source != Some(addr)
            {
                entry.vxlan_source = Some(addr);
                changed.push((id, addr));
            }
        }
        changed
    }
}
