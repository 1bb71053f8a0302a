//! Reports to the control plane whether this node can send VXLAN (`fastdp`) to each peer, and up to which size.
//!
//! That depends on the VXLAN device for the family of the peer's underlay address, and on the MTU towards
//! that address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use weave_paths::{Method, Transport, TransportEvent};
use weave_proto::PeerName;

use super::transport_state::{TransportDown, transport_event};
use super::underlay_mtu::SLEEVE_EXTRA_OVERHEAD;
use super::vxlan_prober::{CREATION_TIMEOUT, DeviceState, LARGE_CREATION_TIMEOUT};
use super::{Driver, DriverEvent};

const FASTDP: Transport = Transport::Direct(Method::FastDp);

impl Driver {
    /// Reports the state of `fastdp` for the peers whose address, device or MTU may have changed.
    pub(super) fn report_vxlan(&mut self) {
        let peers: Vec<_> = self.table.vteps.iter().map(|vtep| (vtep.peer, vtep.underlay)).collect();
        let devices = self.open_probers();

        let mut last = std::mem::take(&mut self.reported_vxlan);
        // A peer with a new address counts as gone, and is reported again below.
        for (gone, _) in difference(&last.peers, &peers) {
            last.events.remove(&gone);
        }

        let has_new_mtus = self.underlay.take_invalidated();
        let concerns_all = has_new_mtus || devices != last.devices;
        let up_to_date: &[_] = if concerns_all { &[] } else { &last.peers };
        for (peer, underlay) in difference(&peers, up_to_date) {
            let device = devices.towards(underlay);
            let Some(event) = self.vxlan_event(peer, underlay, device) else { continue };
            if last.events.get(&peer) != Some(&event) {
                last.events.insert(peer, event.clone());
                self.emit(DriverEvent::Transport(event));
            }
        }
        self.reported_vxlan = ReportedVxlan { peers, devices, events: last.events };
    }

    /// Returns the state of `fastdp` to a peer. `None` while that of its `device` is unknown.
    fn vxlan_event(
        &mut self,
        peer: PeerName,
        underlay: IpAddr,
        device: &DeviceState,
    ) -> Option<TransportEvent> {
        let max_packet = match device {
            DeviceState::Unknown => return None,
            // `max_packet` is the limit for a record, and VXLAN has less overhead.
            DeviceState::Ready => Ok(self.underlay.max_packet(underlay) + SLEEVE_EXTRA_OVERHEAD),
            DeviceState::Failed(error) => Err(TransportDown::NoVxlanProbes(error.clone())),
        };
        Some(transport_event(peer, FASTDP, max_packet))
    }

    /// Opens the prober of each VXLAN device that a peer needs. Returns the states of both devices.
    fn open_probers(&mut self) -> DeviceStates {
        let timeout = if self.table.is_large { LARGE_CREATION_TIMEOUT } else { CREATION_TIMEOUT };
        let mut states = DeviceStates::default();
        if self.table.vteps.iter().any(|vtep| vtep.underlay.is_ipv4()) {
            states.ipv4 = self.probers.ipv4.try_open(timeout, Instant::now());
        }
        if self.table.vteps.iter().any(|vtep| vtep.underlay.is_ipv6()) {
            states.ipv6 = self.probers.ipv6.try_open(timeout, Instant::now());
        }
        states
    }
}

/// The last reports about `fastdp`, and their inputs. A report takes time, so it is made again only if its
/// inputs have changed.
#[derive(Default)]
pub(super) struct ReportedVxlan {
    /// Each peer and its underlay address, sorted.
    peers: Vec<(PeerName, IpAddr)>,
    devices: DeviceStates,
    events: BTreeMap<PeerName, TransportEvent>,
}

/// The states of the two VXLAN devices, by the family of the underlay.
#[derive(Default, PartialEq)]
struct DeviceStates {
    ipv4: DeviceState,
    ipv6: DeviceState,
}

impl DeviceStates {
    /// Returns the state of the device that reaches an underlay address.
    const fn towards(&self, underlay: IpAddr) -> &DeviceState {
        if underlay.is_ipv4() { &self.ipv4 } else { &self.ipv6 }
    }
}

/// Returns the items of one sorted list that another lacks, in one pass over both.
fn difference<T: Ord + Copy>(one: &[T], other: &[T]) -> impl Iterator<Item = T> {
    let mut rest = other;
    one.iter().copied().filter(move |item| {
        let smaller = rest.iter().take_while(|&other| other < item).count();
        rest = &rest[smaller..];
        rest.first() != Some(item)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_agrees_with_that_of_bits() {
        let list = |bits: u8| (0..4).filter(|bit| bits >> bit & 1 == 1).collect::<Vec<u8>>();
        for (one, other) in (0..=255).map(|both| (both >> 4, both & 15)) {
            assert_eq!(difference(&list(one), &list(other)).collect::<Vec<_>>(), list(one & !other));
        }
    }
}
