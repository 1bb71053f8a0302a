//! Finds what Weave Net, the predecessor of this program, left on this node. `weave reset --weave-net`
//! removes it.
//!
//! Leftovers can disturb this agent. The device `vxlan-6784` occupies its UDP port, and rules of Weave Net's
//! network policies drop packets to the bridge. The agent itself replaces only the bridge, whose name it
//! needs. It recognizes leftovers by names that only Weave Net uses, or by their exact content.

mod files;
mod iptables;
mod iptables_variant;
mod kernel;
mod router;

use std::path::PathBuf;
use std::{fmt, io};

pub use self::files::{WeaveNetPaths, is_stock_network, programs};
use self::iptables::Table;
use self::iptables_variant::IptablesVariant;
use self::kernel::Device;
pub use self::kernel::{bridge_index, count_detached_ports, has_second_bridge, remove_bridge};
pub use self::router::{Running, ensure_stopped};

/// How often removing the ipsets is tried. A set can be removed only after the sets that contain it.
const SET_ROUNDS: usize = 3;

/// An object of Weave Net that is still on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leftover {
    Device(Device),
    Rules { variant: IptablesVariant, table: Table },
    Set(String),
    File(PathBuf),
}

impl fmt::Display for Leftover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Device(Device { name, is_datapath: true, .. }) => write!(f, "datapath {name}"),
            Self::Device(Device { name, .. }) => write!(f, "device {name}"),
            Self::Rules { variant, table } => write!(f, "{variant}, {table}"),
            Self::Set(name) => write!(f, "ipset {name}"),
            Self::File(path) => write!(f, "file {}", path.display()),
        }
    }
}

/// Returns all leftovers in the order in which they must be removed.
///
/// # Errors
/// Returns an error if the devices, rules, ipsets or files cannot be read, because the list would be
/// incomplete.
pub fn find(paths: &WeaveNetPaths) -> io::Result<Vec<Leftover>> {
    let mut found: Vec<Leftover> = kernel::devices()?.into_iter().map(Leftover::Device).collect();
    for &variant in IptablesVariant::in_use()? {
        for table in iptables::find(&variant.save()?) {
            found.push(Leftover::Rules { variant, table });
        }
    }
    found.extend(kernel::sets()?.into_iter().map(Leftover::Set));
    found.extend(files::find(paths)?.into_iter().map(Leftover::File));
    Ok(found)
}

/// Removes the leftovers, and returns the result of each. A failure does not stop the others.
pub fn remove(found: Vec<Leftover>) -> Vec<(Leftover, io::Result<()>)> {
    let mut results: Vec<_> = found.iter().map(Leftover::remove).collect();
    for _ in 1..SET_ROUNDS {
        for (leftover, result) in found.iter().zip(&mut results) {
            if result.is_err() && matches!(leftover, Leftover::Set(_)) {
                *result = leftover.remove();
            }
        }
    }
    found.into_iter().zip(results).collect()
}

impl Leftover {
    fn remove(&self) -> io::Result<()> {
        match self {
            Self::Device(device) => kernel::remove_device(device),
            Self::Rules { variant, table } => variant.restore(&table.removal()),
            Self::Set(name) => kernel::remove_set(name),
            Self::File(path) => std::fs::remove_file(path),
        }
    }
}
