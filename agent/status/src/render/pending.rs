//! Parses the waiting requests of the address allocator.
//!
//! The status document has each as one string, and its JSON format is released:
//!
//! ```text
//! address for CONTAINER/INTERFACE: REASON
//! claim ADDRESS for CONTAINER/INTERFACE: REASON
//! removal of PEER: REASON
//! handover of all addresses: REASON
//! ```

/// The parts of an item of [`IpamStatus::pending`](weave_proto::local::status::IpamStatus::pending).
///
/// The command line gets the status as JSON, whose released format has these parts only as one text.
/// `Ipam::pending_line` in the allocator writes it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PendingRequest<'a> {
    /// What is requested: the item without its reason.
    pub(super) operation: &'a str,
    /// The ID of the container. `None` unless the request is for an address.
    pub(super) container: Option<&'a str>,
    /// Why the request waits.
    pub(super) reason: &'a str,
}

impl<'a> PendingRequest<'a> {
    /// Returns `None` if the item has no reason.
    pub(super) fn parse(item: &'a str) -> Option<Self> {
        // Peer names and IDs can have colons too, but no blank follows those.
        let (operation, reason) = item.split_once(": ")?;
        Some(Self { operation, container: container_of(operation), reason })
    }
}

fn container_of(operation: &str) -> Option<&str> {
    let (_, attachment) = operation.split_once(" for ")?;
    let (container, _interface) = attachment.split_once('/')?;
    Some(container)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_is_split_into_its_parts() {
        let reason = "waiting for founders: 1 of 3 are here";
        for (operation, container) in [
            ("address for weave:expose/weave", Some("weave:expose")),
            ("claim 10.32.0.9 for c1/eth0", Some("c1")),
            ("removal of 7a:3f:00:00:00:07", None),
            ("handover of all addresses", None),
        ] {
            let item = format!("{operation}: {reason}");
            assert_eq!(PendingRequest::parse(&item), Some(PendingRequest { operation, container, reason }));
            assert_eq!(PendingRequest::parse(operation), None);
        }
    }
}
