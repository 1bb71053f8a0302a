//! Makes a peer dial its hub once in the other address family, IPv4 or IPv6.
//!
//! A *hub* is a target of the operator through which a peer behind NAT or a firewall joins the mesh. While
//! the hub has a link of each family with the peer, it reports both addresses to it ([`crate::families`]).
//! The *second family* is the one that no link with a hub uses. The peer's network may lack it, so these
//! addresses are dialled rarely.

use super::Connector;
use super::intents::{Intents, LinkedAddresses};
use crate::address_book::{AddressSource, DialPriority};
use crate::demand::SHORT_REST;
use crate::links::Link;
use crate::mesh_snapshot::MeshView;
use crate::subnets::is_same_family;

impl Connector {
    /// Marks the targets that may be a hub's address in the second family. They pause for [`SHORT_REST`]
    /// after a few failures. While a check of that family is due, they are dialled although the hub has a
    /// link.
    pub(super) fn mark_second_family_targets(
        &self,
        intents: &mut Intents,
        linked: &LinkedAddresses,
        view: MeshView<'_>,
    ) {
        let hub_links: Vec<&Link> =
            view.links.in_use().filter(|link| !link.is_tcp() && self.leads_to_target(link)).collect();
        // A link is quiet if it crosses a NAT, a firewall or the internet. Otherwise one family is enough.
        if !hub_links.iter().any(|link| link.is_quiet) {
            return;
        }

        // While pods wait for a direct link, the second family may be the only way to get one.
        let rest = if self.lacks_busy_link(view) { None } else { Some(SHORT_REST) };
        let is_check_due = self.families.is_check_due();

        for (&addr, intent) in intents {
            let is_second_family = hub_links.iter().all(|link| !is_same_family(link.addr, addr));
            if !intent.is_target() || !is_second_family {
                continue;
            }
            if let Some(peer) = self.addresses.peer_at(addr).or(intent.peer)
                && hub_links.iter().all(|link| link.peer() != peer)
            {
                // The address is known to lead to another peer than a hub.
                continue;
            }

            intent.source = AddressSource::SecondFamilyTarget;
            intent.rest = rest;
            if is_check_due && !linked.contains_key(&addr) {
                intent.priority = DialPriority::Required;
            }
        }
    }
}
