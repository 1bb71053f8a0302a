//! The traffic that a node refuses until the operator allows it, and the sources that have recently tried.
//!
//! The firewall's rules add each source to a small set, in which it expires. So a scanner can take neither memory nor a
//! lasting place in the status.

use std::net::IpAddr;
use std::time::Duration;

use weave_kernel::{KernelError, Netlink, nftables};
use weave_nftables::flow_counters::set_name;
use weave_nftables::{IpFamily, KeyField, Set, SetId, TableFamily, address_from};

use super::drop_reason::DropReason;
use super::elements::TABLE;

/// The most sources of one refusal and family.
const MAX_SOURCES: u32 = 16;
/// How long a source stays after its last attempt: long enough for the operator to look at the status.
const SOURCE_LIFETIME: Duration = Duration::from_secs(600);

/// What a node refuses by default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// Another host routes to the pods through this node, which is no gateway.
    NoGateway,
    /// A host that may enter through this node connects to a port of a node.
    GatewayToNode,
    /// A container of another node connects to a program of this node, which is not exposed.
    NotExposed,
    /// A pod connects to a container on a bridge of Docker or podman, other than through a published port.
    UnpublishedPort,
}

impl Refusal {
    const ALL: [Self; 4] = [Self::NoGateway, Self::GatewayToNode, Self::NotExposed, Self::UnpublishedPort];

    /// Returns the reason under which its packets are counted.
    pub const fn reason(self) -> DropReason {
        match self {
            Self::NoGateway => DropReason::NoGateway,
            Self::GatewayToNode => DropReason::GatewayToNode,
            Self::NotExposed => DropReason::NotExposed,
            Self::UnpublishedPort => DropReason::UnpublishedPort,
        }
    }

    /// Returns the name of the chain that drops its packets.
    pub fn chain(self) -> String {
        format!("refuse_{}", self.reason().name())
    }

    /// Describes the set with its recent sources.
    pub(super) fn sources(self, family: IpFamily) -> Set {
        let name = set_name(&format!("{}_sources", self.reason().name()), family);
        let set = Set::new(name, vec![KeyField::address(family)]);
        Set { size: Some(MAX_SOURCES), lifetime: Some(SOURCE_LIFETIME), ..set }
    }
}

/// The sources that were refused recently, sorted.
pub type RefusedSources = Vec<(Refusal, IpAddr)>;

pub(crate) fn refused_sources(netfilter: &Netlink) -> Result<RefusedSources, KernelError> {
    let mut refused = Vec::new();
    for refusal in Refusal::ALL {
        for family in [IpFamily::V4, IpFamily::V6] {
            let set = refusal.sources(family);
            let id = SetId { table_family: TableFamily::Inet, table: TABLE, set: &set.name };
            let elements = nftables::elements(netfilter, id)?;
            refused.extend(elements.iter().filter_map(|it| Some((refusal, address_from(&it.key)?))));
        }
    }
    refused.sort_unstable();
    Ok(refused)
}
