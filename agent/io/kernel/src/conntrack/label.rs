//! Sets and clears a label on connection tracking entries.
//!
//! An entry has 128 bits for labels, which firewall rules can match. A label is a mask of these bits.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use rustix::io::Errno;
use weave_nftables::IpFamily;

use super::delete::{deletion, lists_for};
use super::entry::{Tuple, change, for_each_entry, has_label, ignore_expired, list_all, request_for, tuples};
use crate::uapi::{CTA_LABELS, CTA_LABELS_MASK, IPCTNL_MSG_CT_NEW};
use crate::{Netlink, errno};

/// The result of [`set_label`].
#[derive(Debug, Clone, Copy)]
pub struct LabelChanges {
    /// The number of connections that lacked the label. Each has it now, or no longer has an entry.
    pub labelled: usize,
    /// The number of connections that lost it.
    pub cleared: usize,
}

/// The connections that [`set_label`] must examine. It may examine others, too.
#[derive(Debug, Clone, Copy)]
pub enum Connections<'a> {
    /// All of these families.
    All(&'a [IpFamily]),
    /// Those that have one of these addresses as the source of either direction. The kernel finds them much faster.
    Of(&'a BTreeSet<IpAddr>),
}

/// Sets a label on the `connections` for which `is_labelled` returns true, and clears it on the others.
/// `is_labelled` gets the original direction and that of the replies.
///
/// An entry that needs the label but has no room for it is deleted. An entry has room only if a rule that
/// uses labels existed when its connection began.
pub fn set_label(
    netfilter: &Netlink,
    connections: Connections<'_>,
    label: [u8; 16],
    mut is_labelled: impl FnMut(Tuple, Tuple) -> bool,
) -> io::Result<LabelChanges> {
    let mut to_label = Vec::new();
    let mut to_clear = Vec::new();
    let mut examine = |entry: &[u8]| {
        let Some((original, replies)) = tuples(entry) else { return };
        match (is_labelled(original, replies), has_label(entry, label)) {
            (true, false) => {
                to_label.push(Labelling {
                    request: label_change(entry, original, label, LabelAction::Set),
                    deletion: deletion(entry, original),
                });
            }
            (false, true) => to_clear.push(label_change(entry, original, label, LabelAction::Clear)),
            (true, true) | (false, false) => {}
        }
    };
    let lists = match connections {
        Connections::All(families) => families.iter().copied().map(list_all).collect(),
        Connections::Of(addresses) => lists_for(addresses),
    };
    for list in lists {
        for_each_entry(netfilter, &list, &mut examine)?;
    }

    let changes = LabelChanges { labelled: to_label.len(), cleared: to_clear.len() };
    change(netfilter, &to_clear)?;
    label_or_delete(netfilter, to_label)?;
    Ok(changes)
}

/// The request that labels an entry, and the one that deletes it instead.
struct Labelling {
    request: Vec<u8>,
    deletion: Vec<u8>,
}

/// Labels entries, and deletes those that have no room for labels.
fn label_or_delete(netfilter: &Netlink, entries: Vec<Labelling>) -> io::Result<()> {
    let (requests, deletions): (Vec<_>, Vec<_>) =
        entries.into_iter().map(|entry| (entry.request, entry.deletion)).unzip();

    let mut without_room = Vec::new();
    for (result, deletion) in netfilter.requests(&requests)?.into_iter().zip(deletions) {
        match result {
            Err(error) if errno(&error) == Some(Errno::NOSPC) => without_room.push(deletion),
            other => ignore_expired(other)?,
        }
    }
    change(netfilter, &without_room)
}

#[derive(Clone, Copy)]
enum LabelAction {
    Set,
    Clear,
}

/// Returns the request that changes one label of an entry, and keeps its other labels.
fn label_change(entry: &[u8], original: Tuple, label: [u8; 16], action: LabelAction) -> Vec<u8> {
    let value = match action {
        LabelAction::Set => label,
        LabelAction::Clear => [0; 16],
    };
    let mut message = request_for(entry, original, IPCTNL_MSG_CT_NEW);
    message.bytes(CTA_LABELS, &value);
    message.bytes(CTA_LABELS_MASK, &label);
    message.finish()
}
