//! Finds the pods that use up one of the kernel's limits, so that the warning can name them.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use netlink_sys::protocols::NETLINK_NETFILTER;
use weave_kernel::Netlink;
use weave_kernel::conntrack::{self, Tuple};
use weave_proto::Ipv6Range;
use weave_proto::ipv6::to_ipv4;
use weave_proto::local::cni::PodPort;

use super::{Shortage, source};
use crate::firewall::dynamic_sets;

/// A pod with a smaller share of the connections is not named as the cause of a shortage.
const MIN_USER_PERCENT: u64 = 10;

impl Shortage {
    /// Returns the pod that uses the most of the limit, if it uses more than a tenth. The kernel does not show
    /// whose fragments wait, so for them the result is each pod that has sent fragments recently.
    ///
    /// # Errors
    /// Returns an error if the kernel does not list its connections, or the nftables set of fragment senders.
    pub fn users(&self, pods: &[PodPort], ipv6: Option<Ipv6Range>) -> io::Result<Vec<PodPort>> {
        let netfilter = Netlink::open(NETLINK_NETFILTER)?;
        let busiest = match self {
            Self::Connections { .. } => busiest_pod(&netfilter, pods, ipv6, |_| true)?,
            Self::MasqueradePorts(destination) => {
                busiest_pod(&netfilter, pods, ipv6, |replies| source(replies) == *destination)?
            }
            Self::Neighbours(unresolved) => {
                busiest_pod(&netfilter, pods, ipv6, |replies| unresolved.contains(&replies.source))?
            }
            Self::Fragments | Self::Ipv6Fragments => return fragmenting_pods(&netfilter, pods),
        };
        Ok(busiest.into_iter().cloned().collect())
    }
}

/// Returns the pods that have sent fragments recently.
fn fragmenting_pods(netfilter: &Netlink, pods: &[PodPort]) -> io::Result<Vec<PodPort>> {
    let ports = dynamic_sets::fragmenting_ports(netfilter).map_err(io::Error::other)?;
    Ok(pods.iter().filter(|pod| ports.contains(&pod.host_interface)).cloned().collect())
}

/// Returns the pod with the most connections, if it has more than [`MIN_USER_PERCENT`] of them. Only connections whose
/// reply tuple `is_relevant` accepts are considered. A connection between two of the pods counts for the
/// client.
fn busiest_pod<'a>(
    netfilter: &Netlink,
    pods: &'a [PodPort],
    ipv6: Option<Ipv6Range>,
    is_relevant: impl Fn(Tuple) -> bool,
) -> io::Result<Option<&'a PodPort>> {
    let mut by_pod: BTreeMap<IpAddr, u64> = pods.iter().map(|pod| (pod.address, 0)).collect();
    let mut total = 0;
    conntrack::for_each_connection(netfilter, |original, replies| {
        if !is_relevant(replies) {
            return;
        }
        total += 1;
        let client = to_ipv4(ipv6, original.source);
        let server = to_ipv4(ipv6, replies.source);
        let user = if by_pod.contains_key(&client) { client } else { server };
        by_pod.entry(user).and_modify(|count| *count += 1);
    })?;

    let Some(busiest) = pods.iter().max_by_key(|pod| by_pod[&pod.address]) else { return Ok(None) };
    let has_large_share = by_pod[&busiest.address] * 100 > total * MIN_USER_PERCENT;
    Ok(if has_large_share { Some(busiest) } else { None })
}
