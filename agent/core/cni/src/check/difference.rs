//! Builds the errors of CHECK, each of which names a difference from what ADD has set up.

use std::fmt;

use weave_proto::local::cni::{CniError, ErrorCode, mac_to_text};

use crate::device::FoundDevice;

/// The value of a property that ADD sets. `None` if the kernel has no such device or address.
#[derive(Clone, Copy, PartialEq)]
enum Property {
    IsUp(bool),
    DeviceIndex(Option<u32>),
    Mac(Option<[u8; 6]>),
}

impl fmt::Display for Property {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::IsUp(is_up) => write!(f, "{is_up}"),
            Self::DeviceIndex(Some(index)) => write!(f, "{index}"),
            // The kernel's notation for no device.
            Self::DeviceIndex(None) => f.write_str("0"),
            Self::Mac(Some(mac)) => write!(f, "\"{}\"", mac_to_text(mac)),
            Self::Mac(None) => f.write_str("\"\""),
        }
    }
}

fn expect_equal(what: &str, found: Property, expected: Property) -> Result<(), CniError> {
    if found == expected {
        return Ok(());
    }
    Err(difference(&format!("{what}: ADD set {expected}, now it is {found}")))
}

pub(super) fn expect_up(what: &str, device: &FoundDevice) -> Result<(), CniError> {
    expect_equal(&format!("{what} is up"), Property::IsUp(device.is_up), Property::IsUp(true))
}

pub(super) fn expect_index(what: &str, found: Option<u32>, expected: u32) -> Result<(), CniError> {
    expect_equal(what, Property::DeviceIndex(found), Property::DeviceIndex(Some(expected)))
}

pub(super) fn expect_mac(what: &str, found: Option<[u8; 6]>, expected: [u8; 6]) -> Result<(), CniError> {
    expect_equal(what, Property::Mac(found), Property::Mac(Some(expected)))
}

pub(super) fn difference(msg: &str) -> CniError {
    CniError::new(ErrorCode::Differs, msg)
}
