//! Compares an existing device with the desired one of the same name.

use weave_proto::Names;

use crate::net::observe::{ObservedDevice, Shape, Snooping};
use crate::net::state::{Device, DeviceKind};
use crate::net::step::{BridgeMode, DeviceChange};

/// What an existing device needs to become the desired one.
pub(super) enum DeviceMatch {
    Same,
    /// It is down, or differs in attributes that can be changed.
    Adjustable(DeviceChange),
    /// It must be deleted and created again.
    Rebuild {
        reason: String,
    },
    /// It is of another kind, and so belongs to another program.
    Foreign {
        reason: String,
    },
}

impl DeviceMatch {
    pub(super) fn new(names: &Names, desired: &Device, found: &ObservedDevice) -> Self {
        let mut change = change_of_common_attributes(desired, found);
        match (desired.kind, &found.shape) {
            (DeviceKind::Bridge, Shape::Bridge { plain, filters_vlans }) => {
                let has_multicast = found.snooping == Snooping::On;
                if !plain || has_multicast != desired.has_multicast {
                    change.bridge_mode = Some(BridgeMode::of(desired));
                }
                change.disable_vlan_filter = *filters_vlans;
            }
            (DeviceKind::Vxlan | DeviceKind::Vxlan6, Shape::Vxlan { port, difference, inherits_tos }) => {
                if let Some(difference) = difference {
                    return Self::Rebuild { reason: difference.clone() };
                }
                if *port != names.vxlan_port {
                    return Self::Rebuild { reason: format!("its UDP port is {port}") };
                }
                change.inherit_tos = !inherits_tos;
            }
            (DeviceKind::Tun, Shape::Tun) => {}
            (_, _) => return Self::Foreign { reason: foreign_kind(found) },
        }
        if found.up && change == DeviceChange::default() { Self::Same } else { Self::Adjustable(change) }
    }
}

/// Compares the attributes that do not depend on the kind of the device.
fn change_of_common_attributes(desired: &Device, found: &ObservedDevice) -> DeviceChange {
    let mut change = DeviceChange::default();
    if found.mac != desired.mac {
        change.mac = desired.mac;
    }
    if found.mtu != desired.mtu {
        change.mtu = Some(desired.mtu);
    }
    if found.group != desired.kind.group() {
        change.group = Some(desired.kind.group());
    }
    change
}

fn foreign_kind(found: &ObservedDevice) -> String {
    format!(
        "another program created it, of kind {:?}: remove it with `ip link delete` or that program's own tool, and the \
         agent creates its own",
        found.kind
    )
}
