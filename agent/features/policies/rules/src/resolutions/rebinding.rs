//! Refuses DNS answers that give an outside name the address of a pod (DNS rebinding).
//!
//! An *outside* name is in neither the mesh's domain nor that of Kubernetes. Its owner chooses its addresses.
//! Without this check, a policy that allows the name would let that owner open connections to any pod.

use std::net::IpAddr;

use weave_proto::ipv6::to_ipv4;
use weave_proto::{Cidr, Ipv6Range};

use super::DnsAnswer;
use crate::domain::DomainName;

/// The domain in which most Kubernetes clusters name their pods and Services.
const KUBERNETES_DOMAIN: &str = "cluster.local";

/// The addresses and the names of pods.
#[derive(Debug, Clone)]
pub struct PodNetwork {
    /// The IPv4 addresses of all pods.
    pub range: Cidr,
    /// The domain in which the mesh names its pods. The usual domain of Kubernetes always counts, too.
    pub domain: String,
}

impl PodNetwork {
    /// Returns whether an answer must not open the address for `name`. The owner of each name in the CNAME
    /// chain can choose the address. An alias that is no valid [`DomainName`] counts as an outside name,
    /// because no pod or Service has such a name.
    pub(super) fn refuses_answer(
        &self,
        answer: &DnsAnswer,
        name: &DomainName,
        address: IpAddr,
        ipv6: Option<Ipv6Range>,
    ) -> bool {
        self.refuses(name, address, ipv6)
            || self.refuses(&answer.name, address, ipv6)
            || answer.aliases.iter().any(|alias| self.refuses(alias, address, ipv6))
            || (answer.has_unusual_alias && self.contains(address, ipv6))
    }

    /// Returns whether the name is an outside one, and the address is in the pods' range of either family.
    pub(super) fn refuses(&self, name: &DomainName, address: IpAddr, ipv6: Option<Ipv6Range>) -> bool {
        self.contains(address, ipv6) && !name.is_below(&self.domain) && !name.is_below(KUBERNETES_DOMAIN)
    }

    fn contains(&self, address: IpAddr, ipv6: Option<Ipv6Range>) -> bool {
        self.range.contains(to_ipv4(ipv6, address))
    }
}
