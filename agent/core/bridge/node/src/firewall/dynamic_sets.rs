//! The guard's dynamic sets, to which its own rules add elements: which pods announce a new address, and
//! whose packets are dropped. The *guard* is the anti-spoofing filter at the pods' ports of the bridge.
//!
//! An *announcement* is ARP with the pod's IP address from a new MAC address, which the agent may then
//! accept. A *claim* is ARP or a neighbour advertisement from an IP address that is not the pod's. The status
//! reports claims and drops.
//!
//! The elements expire, and are no part of the desired state. A pod has at most one element in each set, so
//! it cannot fill a set and hide the others.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use weave_kernel::names::Mac;
use weave_kernel::{KernelError, Netlink, nftables};
use weave_nftables::{KeyField, SetId, TableFamily, address_from};

use super::drop_reason::DropReason;
use super::elements::TABLE;

/// How long an announcement stays, and thus the least time between two of one pod. The agent reads them every
/// second.
const ANNOUNCEMENT_LIFETIME: Duration = Duration::from_secs(5);
/// How long the kernel keeps the measurement of a port's multicast rate.
const RATE_LIFETIME: Duration = Duration::from_secs(5);
/// How long a port stays after its last dropped packet: as long as the status reports the drops.
const DROP_LIFETIME: Duration = Duration::from_secs(60);
/// How long the status names a pod that has announced another IP address. keepalived announces it only after
/// an election.
const CLAIM_LIFETIME: Duration = Duration::from_secs(3600);
/// How long a port stays after its last fragment. The kernel counts an incomplete IPv6 packet after a minute,
/// and the status then warns for up to a minute and a half.
const FRAGMENT_LIFETIME: Duration = Duration::from_secs(180);
/// Most elements of a set: one per port of the bridge, and room for expired ones that the kernel has not yet
/// removed.
const MAX_ELEMENTS: u32 = 4096;
/// Length of a device's name in a key.
const NAME_LEN: usize = 16;

/// The ports whose packets were dropped recently, by reason. Each has the IP address that its pod has
/// claimed, if any.
pub(crate) type DroppedPorts = BTreeMap<DropReason, BTreeMap<String, Option<IpAddr>>>;

/// A set to which the guard adds elements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DynamicSet {
    /// Port and source MAC address of ARP messages that have the pod's IP address, but another MAC address.
    NewMacs,
    /// The ports in [`Self::NewMacs`]. They cannot add a second element there.
    NewMacPorts,
    /// The ports with drops for [`DropReason::ForgedMac`].
    ForgedMacPorts,
    /// The ports with drops for [`DropReason::ForgedAddress`].
    ForgedAddressPorts,
    /// Port and sender's IP address of ARP messages, if that address is not the pod's.
    Claims,
    /// Port and sender's IPv6 address of neighbour advertisements, if that address is not the pod's.
    Claims6,
    /// The ports in [`Self::Claims`] and [`Self::Claims6`]. They cannot add a second element there.
    ClaimingPorts,
    /// The ports that have sent fragments.
    FragmentingPorts,
    /// The ports with drops for [`DropReason::MulticastRate`].
    FastPorts,
    /// The ports that send multicast. Each element measures the rate of its port.
    MulticastRates,
}

impl DynamicSet {
    /// The sets that exist only with multicast.
    pub(super) const OF_MULTICAST: [Self; 2] = [Self::FastPorts, Self::MulticastRates];

    /// The sets that always exist.
    pub(super) const UNCONDITIONAL: [Self; 8] = [
        Self::NewMacs,
        Self::NewMacPorts,
        Self::ForgedMacPorts,
        Self::ForgedAddressPorts,
        Self::Claims,
        Self::Claims6,
        Self::ClaimingPorts,
        Self::FragmentingPorts,
    ];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::NewMacs => "new_macs",
            Self::NewMacPorts => "new_mac_ports",
            Self::ForgedMacPorts => "forged_mac_ports",
            Self::ForgedAddressPorts => "forged_address_ports",
            Self::Claims => "claims",
            Self::Claims6 => "claims6",
            Self::ClaimingPorts => "claiming_ports",
            Self::FragmentingPorts => "fragmenting_ports",
            Self::FastPorts => "fast_ports",
            Self::MulticastRates => "multicast_rates",
        }
    }

    pub(super) fn description(self) -> weave_nftables::Set {
        let (key, lifetime) = match self {
            Self::NewMacs => (vec![KeyField::Device, KeyField::Mac], ANNOUNCEMENT_LIFETIME),
            Self::Claims => (vec![KeyField::Device, KeyField::Ipv4], CLAIM_LIFETIME),
            Self::Claims6 => (vec![KeyField::Device, KeyField::Ipv6], CLAIM_LIFETIME),
            Self::ClaimingPorts => (vec![KeyField::Device], CLAIM_LIFETIME),
            Self::MulticastRates => (vec![KeyField::Device], RATE_LIFETIME),
            Self::NewMacPorts => (vec![KeyField::Device], ANNOUNCEMENT_LIFETIME),
            Self::FragmentingPorts => (vec![KeyField::Device], FRAGMENT_LIFETIME),
            Self::ForgedMacPorts | Self::ForgedAddressPorts | Self::FastPorts => {
                (vec![KeyField::Device], DROP_LIFETIME)
            }
        };
        weave_nftables::Set {
            size: Some(MAX_ELEMENTS),
            lifetime: Some(lifetime),
            ..weave_nftables::Set::new(self.name(), key)
        }
    }

    /// Returns the port of each element, and the rest of its key.
    fn read(self, netfilter: &Netlink) -> Result<BTreeMap<String, Vec<u8>>, KernelError> {
        let id = SetId { table_family: TableFamily::Bridge, table: TABLE, set: self.name() };
        let mut by_port = BTreeMap::new();
        for element in nftables::elements(netfilter, id)? {
            let Some((name, rest)) = element.key.split_at_checked(NAME_LEN) else { continue };
            let port = String::from_utf8_lossy(name).trim_end_matches('\0').to_owned();
            by_port.insert(port, rest.to_vec());
        }
        Ok(by_port)
    }
}

/// Returns the new MAC addresses that pods have announced in the last seconds, by port.
pub(crate) fn announced_macs(netfilter: &Netlink) -> Result<BTreeMap<String, Mac>, KernelError> {
    let mut macs = BTreeMap::new();
    for (port, rest) in DynamicSet::NewMacs.read(netfilter)? {
        if let Some(&mac) = rest.first_chunk() {
            macs.insert(port, Mac(mac));
        }
    }
    Ok(macs)
}

/// Returns the ports that have sent fragments in the last minutes.
pub(crate) fn fragmenting_ports(netfilter: &Netlink) -> Result<Vec<String>, KernelError> {
    Ok(DynamicSet::FragmentingPorts.read(netfilter)?.into_keys().collect())
}

/// Returns the ports whose packets were recently dropped for their source address or their rate.
pub(crate) fn dropped_ports(netfilter: &Netlink) -> Result<DroppedPorts, KernelError> {
    let mut dropped = DroppedPorts::new();
    for (reason, set) in [
        (DropReason::ForgedAddress, DynamicSet::ForgedAddressPorts),
        (DropReason::ForgedMac, DynamicSet::ForgedMacPorts),
        (DropReason::MulticastRate, DynamicSet::FastPorts),
        (DropReason::ForgedArp, DynamicSet::Claims),
        (DropReason::ForgedArp, DynamicSet::Claims6),
    ] {
        for (port, rest) in set.read(netfilter)? {
            // Only the keys of claims have an address after the port.
            dropped.entry(reason).or_default().insert(port, address_from(&rest));
        }
    }
    Ok(dropped)
}
