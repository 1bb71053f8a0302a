//! Derives which nodes get a copy of each multicast or broadcast frame.
//!
//! A peer's *listing* is its part of the directory, and names the groups that its pods have joined. A peer
//! with multicast gets all broadcasts, and the frames of these groups.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_kernel::names::{LINK_LOCAL_GROUPS, Mac};
use weave_proto::peer::directory::Directory;
use weave_proto::{Cidr, PeerName};

const BROADCAST: Mac = Mac([0xff; 6]);

/// The forwarding entries of the VXLAN device: a frame to the MAC address is sent to the IP address. A frame
/// without an entry is dropped.
pub(super) type ForwardingEntries = BTreeSet<(Mac, IpAddr)>;

/// Returns the entries for all peers with multicast. `remotes` has the address to which each peer's VXLAN
/// packets go. A peer whose listing has not arrived keeps its `earlier` entries.
pub(super) fn desired(
    directory: &Directory,
    remotes: &BTreeMap<PeerName, IpAddr>,
    earlier: Option<&ForwardingEntries>,
) -> ForwardingEntries {
    let mut entries = ForwardingEntries::new();
    let mut unlisted = BTreeSet::new();
    for (peer, &remote) in remotes {
        let Some(listed) = directory.get(peer) else {
            unlisted.insert(remote);
            continue;
        };
        // A peer without multicast has no list of groups.
        let Some(groups) = &listed.listing.entries.groups else { continue };
        entries.insert((BROADCAST, remote));
        entries.extend(groups.iter().map(|&group| (mac(group), remote)));
    }

    if let Some(earlier) = earlier {
        entries.extend(earlier.iter().filter(|(_, remote)| unlisted.contains(remote)));
    }
    entries
}

/// Returns whether a group is link-local. Its packets reach all nodes like broadcasts, so no listing names
/// it.
pub(super) fn is_link_local(group: IpAddr) -> bool {
    LINK_LOCAL_GROUPS
        .iter()
        .any(|&(first, prefix)| Cidr::new(first, prefix).is_ok_and(|groups| groups.contains(group)))
}

/// Returns the MAC address of a group (RFC 1112, RFC 2464). Several groups have the same.
fn mac(group: IpAddr) -> Mac {
    match group {
        IpAddr::V4(group) => {
            let [_, high, middle, low] = group.octets();
            Mac([0x01, 0x00, 0x5e, high & 0x7f, middle, low])
        }
        IpAddr::V6(group) => {
            let [.., a, b, c, d] = group.octets();
            Mac([0x33, 0x33, a, b, c, d])
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weave_proto::peer::GossipVersion;
    use weave_proto::peer::directory::{Entries, ListedPeer, Listing};
    use weave_proto::peer::ipam::Signature;
    use weave_proto::{PeerKey, PeerUid};

    use super::*;

    #[test]
    fn only_nodes_with_members_get_a_group_and_unlisted_ones_keep_theirs() {
        let (name, remote) = (
            |number| PeerName::from_bits([2, 0, 0, 0, 0, number]),
            |number| IpAddr::from([192, 0, 2, number]),
        );
        let listed = |number, groups: Option<&[&str]>| {
            let entries = Entries {
                names: Vec::new(),
                groups: groups.map(|all| all.iter().map(|it| it.parse().unwrap()).collect()),
            };
            let signature = Signature { key: PeerKey([0; 32]), r: [0; 32], s: [0; 32] };
            let listing = Listing {
                owner: name(number),
                uid: PeerUid(1),
                version: GossipVersion(1),
                entries,
                signature,
            };
            (name(number), ListedPeer { listing: Arc::new(listing), unreachable_since: None })
        };
        let directory = [
            listed(1, Some(&["239.129.2.3", "ff05::1:3"])),
            listed(2, Some(&[])),
            listed(3, None),
            listed(5, Some(&[])),
        ]
        .into();
        let remotes = (1..=4).map(|number| (name(number), remote(number))).collect();
        let earlier = (3..=5).map(|number| (BROADCAST, remote(number))).collect();
        let shown = |earlier| {
            desired(&directory, &remotes, earlier)
                .iter()
                .map(|(mac, to)| format!("{mac} {to}"))
                .collect::<Vec<_>>()
        };
        let expected = [
            "01:00:5e:01:02:03 192.0.2.1",
            "33:33:00:01:00:03 192.0.2.1",
            "ff:ff:ff:ff:ff:ff 192.0.2.1",
            "ff:ff:ff:ff:ff:ff 192.0.2.2",
        ];
        assert_eq!(shown(None), expected);
        assert_eq!(shown(Some(&earlier)), [&expected[..], &["ff:ff:ff:ff:ff:ff 192.0.2.4"]].concat());
    }
}
