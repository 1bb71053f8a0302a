//! Adds up the packets that each peer has sent to this node by VXLAN: the accepted and the dropped ones.
//!
//! The kernel counts them for each element of some sets: see [`Set::is_counted`]. It looks up accepted
//! packets there anyway, and a packet matches only one element. If another peer gets the addresses, the
//! element is replaced and its count is lost. So the sums are kept here. Otherwise a sum would decrease, and
//! Prometheus would see a counter reset and count the remainder again.

use std::collections::{BTreeMap, HashMap};

use weave_kernel::{KernelError, Netlink, nftables};
use weave_nftables::{Count, Element as RawElement};
use weave_proto::PeerName;
use weave_proto::local::status::PeerTraffic;

use super::drop_reason::DropReason;
use super::elements::Set;

/// The counts of elements, by their set and their key.
type ElementCounts = HashMap<(Set, Vec<u8>), Count>;

/// The sums by peer.
#[derive(Debug, Default)]
pub(crate) struct VxlanTraffic {
    /// The last count of each element that has counted packets. `None` before the first call.
    last: Option<ElementCounts>,
    sums: BTreeMap<PeerName, PeerTraffic>,
}

impl VxlanTraffic {
    /// Reads the kernel's counts, and returns the sums.
    ///
    /// The first call only notes where the counts stand, and returns sums of 0.
    pub(crate) fn read(
        &mut self,
        netfilter: &Netlink,
    ) -> Result<BTreeMap<PeerName, PeerTraffic>, KernelError> {
        let mut elements = Vec::new();
        for set in Set::ALL.into_iter().filter(|set| set.is_counted()) {
            let listed = nftables::unsorted_elements(netfilter, set.id())?;
            elements.extend(listed.into_iter().map(|element| (set, element)));
        }
        self.update(elements);
        Ok(self.sums.clone())
    }

    /// Adds what the elements have counted since the last call. Forgets peers without elements.
    ///
    /// The first call adds nothing. The kernel's counts can be older than the agent, and Prometheus expects sums that start at 0.
    fn update(&mut self, elements: Vec<(Set, RawElement)>) {
        let mut earlier_sums = std::mem::take(&mut self.sums);
        let mut counts = ElementCounts::new();
        for (set, element) in elements {
            let Some(peer) = peer_of(&element.key) else { continue };
            // Only the sums of peers that still have an element are carried over.
            if let Some(sum) = earlier_sums.remove(&peer) {
                self.sums.insert(peer, sum);
            }
            let sum = self.sums.entry(peer).or_default();

            let Some(count) = element.count.filter(|count| count.packets > 0) else { continue };
            let key = (set, element.key);
            // The kernel can list an element twice.
            if counts.contains_key(&key) {
                continue;
            }
            if let Some(last) = &self.last {
                let since_last = last.get(&key).and_then(|&earlier| increase(earlier, count));
                // All that a new or replaced element has counted is new.
                add(sum, set, since_last.unwrap_or(count));
            }
            counts.insert(key, count);
        }
        self.last = Some(counts);
    }
}

/// Returns the peer whose MAC address begins the key of an element.
fn peer_of(key: &[u8]) -> Option<PeerName> {
    key.first_chunk().copied().map(PeerName::from_bits)
}

/// Returns what an element has counted between two readings. `None` if it was replaced by one with the same key.
fn increase(last: Count, now: Count) -> Option<Count> {
    Some(Count { packets: now.packets.checked_sub(last.packets)?, bytes: now.bytes.checked_sub(last.bytes)? })
}

fn add(sum: &mut PeerTraffic, set: Set, count: Count) {
    // The elements of `Senders` count dropped packets, and all others count accepted ones.
    if set != Set::Senders {
        sum.received_packets += count.packets;
        sum.received_bytes += count.bytes;
    } else if count.packets > 0 {
        *sum.drops.entry(DropReason::ForgedSource.name().to_owned()).or_default() += count.packets;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEERS: [PeerName; 2] =
        [PeerName::from_bits([2, 0, 0, 0, 0, 1]), PeerName::from_bits([2, 0, 0, 0, 0, 2])];

    /// Returns the element of a peer's block that has counted `bytes`.
    fn element(peer: usize, block: u8, bytes: u64) -> (Set, RawElement) {
        let key = [&PEERS[peer].mac()[..], &[8, 0, 10, 32, block, 0]].concat();
        (Set::Blocks, RawElement { count: Some(Count { packets: 1, bytes }), ..RawElement::new(key) })
    }

    #[test]
    fn sums_never_decrease_when_elements_are_replaced() {
        let mut received = VxlanTraffic::default();
        let mut sums = |elements: Vec<_>| {
            received.update(elements);
            PEERS.map(|peer| received.sums.get(&peer).map(|sum| sum.received_bytes))
        };
        assert_eq!(sums(vec![element(0, 0, 100)]), [Some(0), None], "counted before the agent's start");
        assert_eq!(sums(vec![element(0, 0, 150), element(0, 16, 10)]), [Some(60), None]);
        // The first block belongs to the other peer now.
        assert_eq!(sums(vec![element(1, 0, 7), element(0, 16, 11)]), [Some(61), Some(7)]);
        // The tables were replaced.
        assert_eq!(sums(vec![element(1, 0, 3), element(0, 16, 0)]), [Some(61), Some(10)]);
        assert_eq!(sums(Vec::new()), [None, None]);
    }
}
