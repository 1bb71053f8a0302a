//! Lists the open connections from connection tracking.
//!
//! If the kernel has forgotten a connection, it tracks it again, and takes the end that sends next for the
//! client. This module finds the true client.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use weave_control_plane::NodeSnapshot;
use weave_flow_log::{OpenConnections, Origin, Protocol, SightingKey};
use weave_kernel::Netlink;
use weave_kernel::conntrack::{self, OpenConnection};
use weave_kernel::nftables::unsorted_elements;
use weave_nftables::flow_counters::set_name;
use weave_nftables::{IpFamily, SetId, TableFamily, octets};
use weave_node::firewall::elements::TABLE;
use weave_node::firewall::{FIRST_CLIENT_PORT, FLOW_REQUESTS};
use weave_proto::ipv6::to_ipv4;

use super::clock::{MS_PER_SECOND, now_ms};

/// Limits the keys that are remembered until the next listing.
const MAX_KEYS: usize = 2048;

/// The addresses of this node. Several nodes track a connection, and these decide which one counts it.
pub(super) struct OwnAddresses<'a> {
    pub(super) snapshot: &'a NodeSnapshot,
    /// The IPv4 addresses of this node's pods and of its bridge.
    pub(super) in_overlay: BTreeSet<IpAddr>,
    /// The node's addresses on all devices.
    pub(super) of_devices: &'a [IpAddr],
}

/// Lists the open connections, and remembers each listing as evidence for the next.
#[derive(Debug, Default)]
pub(super) struct OpenLister {
    /// The keys of the last listing, each with the client's port of one connection.
    last_keys: BTreeMap<SightingKey, u16>,
}

impl OpenLister {
    /// Returns the open connections that this node counts. UDP has no end, so it must have had a packet
    /// within `max_idle`.
    pub(super) fn list(&mut self, own: &OwnAddresses<'_>, max_idle: Duration) -> io::Result<OpenConnections> {
        let netfilter = Netlink::open_netfilter().map_err(io::Error::other)?;
        let requests = read_requests(&netfilter)?;
        let mut open = OpenConnections::default();
        let mut keys = BTreeMap::new();
        let now_ms = now_ms();
        conntrack::for_each_open(&netfilter, weave_policy::nftables::FORBIDDEN, |tracked| {
            let Some(connection) = self.with_true_client(tracked, &requests) else { return };
            let Some(origin) = own.origin(&connection) else { return };
            let OpenConnection { original, idle, is_assured, .. } = connection;
            // If the time of its last packet is unknown, a connection counts as active now.
            let idle = idle.unwrap_or(Duration::ZERO);
            let key = key(&connection);
            if keys.len() < MAX_KEYS {
                keys.insert(key, original.source_port);
            }
            // The kernel also tracks a single datagram for a while, such as a test packet. Only a stream
            // appears in two listings.
            let is_lasting = is_assured || self.may_have_listed(&key, original.source_port);
            let has_ended = key.protocol == Protocol::Udp && idle > max_idle;
            if is_lasting && !has_ended {
                let last_packet_ms = now_ms.saturating_sub(idle.as_secs() * MS_PER_SECOND);
                open.add(key, origin, last_packet_ms, is_assured);
            }
        })?;
        self.last_keys = keys;
        Ok(open)
    }

    /// Returns the connection in the direction in which it began. `None` if nothing shows that.
    fn with_true_client(
        &self,
        tracked: OpenConnection,
        requests: &BTreeSet<Vec<u8>>,
    ) -> Option<OpenConnection> {
        let reversed = OpenConnection { original: tracked.replies, replies: tracked.original, ..tracked };
        if tracked.is_picked_up {
            // The kernel has not seen the first packet. The last listing is better evidence than the ports.
            let directions = [tracked, reversed];
            let listed = directions.into_iter().find(|direction| self.was_listed(direction));
            return listed.or_else(|| directions.into_iter().find(has_usual_ports));
        }

        // UDP has no handshake, so a late reply looks like the start of a connection.
        let is_reply = key(&tracked).protocol == Protocol::Udp
            && has_usual_ports(&reversed)
            && (self.was_listed(&reversed) || requests.contains(&request_key(&reversed)));
        Some(if is_reply { reversed } else { tracked })
    }

    /// Returns whether the last listing had this very connection, or had too many keys to remember it.
    fn may_have_listed(&self, key: &SightingKey, client_port: u16) -> bool {
        self.last_keys.get(key) == Some(&client_port) || self.last_keys.len() >= MAX_KEYS
    }

    /// Returns whether the last listing had a connection with the same key, from any port of the client.
    fn was_listed(&self, connection: &OpenConnection) -> bool {
        self.last_keys.contains_key(&key(connection))
    }
}

/// Returns whether a connection goes from an ephemeral port to a lower one, as that of a client does.
const fn has_usual_ports(OpenConnection { original, replies, .. }: &OpenConnection) -> bool {
    original.source_port >= FIRST_CLIENT_PORT && replies.source_port < FIRST_CLIENT_PORT
}

impl OwnAddresses<'_> {
    fn is_local(&self, address: IpAddr) -> bool {
        self.in_overlay.contains(&to_ipv4(self.snapshot.ipv6, address))
    }

    fn is_in_range(&self, address: IpAddr) -> bool {
        self.snapshot.universe.contains(to_ipv4(self.snapshot.ipv6, address))
    }

    /// Returns where a connection comes from. `None` if this node does not count it.
    fn origin(&self, OpenConnection { original, replies, .. }: &OpenConnection) -> Option<Origin> {
        // Replies come from the translated destination, and go to the translated source.
        let source = original.source;
        let destination = replies.source;
        let is_masqueraded = replies.destination != source;
        // A gateway forwards the connection of another host into the overlay, under its own address.
        let is_gateway = self.is_in_range(destination)
            && is_masqueraded
            && original.destination == destination
            && !self.of_devices.contains(&source);
        // Normally the destination's node counts a connection. The source's node must do so if the
        // destination is outside the overlay, or if masquerading hides the source from it.
        let is_seen_only_here = self.is_local(source) && (is_masqueraded || !self.is_in_range(destination));
        let is_counted_here = is_gateway || self.is_local(destination) || is_seen_only_here;
        if !is_counted_here {
            return None;
        }

        if self.is_local(source) || self.is_in_range(source) {
            Some(Origin::Overlay)
        } else {
            Some(Origin::Outside)
        }
    }
}

/// Returns the key under which the log counts a connection. The source of the replies is the destination after
/// DNAT, such as the pod behind a Service.
const fn key(OpenConnection { original, replies, .. }: &OpenConnection) -> SightingKey {
    SightingKey {
        source: Some(original.source),
        destination: Some(replies.source),
        protocol: Protocol::from_number(original.protocol),
        port: replies.source_port,
        is_denied: false,
    }
}

/// Returns the keys of the sets [`FLOW_REQUESTS`], in which the firewall notes recent UDP requests.
fn read_requests(netfilter: &Netlink) -> io::Result<BTreeSet<Vec<u8>>> {
    let mut keys = BTreeSet::new();
    for family in [IpFamily::V4, IpFamily::V6] {
        let id =
            SetId { table_family: TableFamily::Inet, table: TABLE, set: &set_name(FLOW_REQUESTS, family) };
        let elements = unsorted_elements(netfilter, id).map_err(io::Error::other)?;
        keys.extend(elements.into_iter().map(|element| element.key));
    }
    Ok(keys)
}

/// Returns a connection's key in those sets. The port is padded to four bytes.
fn request_key(OpenConnection { original, replies, .. }: &OpenConnection) -> Vec<u8> {
    [&octets(original.source)[..], &octets(replies.source), &replies.source_port.to_be_bytes(), &[0; 2]]
        .concat()
}
