//! Reads nftables objects from the kernel, and keeps tables in their desired state ([`reconcile()`]).

mod reconcile;

use std::collections::BTreeSet;
use std::io;

use netlink_packet_core::{NLM_F_DUMP, NLM_F_REQUEST};
use netlink_sys::protocols::NETLINK_NETFILTER;
use rustix::io::Errno;
use weave_nftables::uapi::{
    NFT_MSG_GETGEN, NFT_MSG_GETOBJ, NFT_MSG_GETTABLE, NFT_MSG_NEWTABLE, NFT_OBJECT_COUNTER, NFTA_GEN_ID,
    NFTA_OBJ_DATA, NFTA_OBJ_NAME, NFTA_OBJ_TABLE, NFTA_OBJ_TYPE, NFTA_RULE_CHAIN, NFTA_RULE_TABLE,
};
use weave_nftables::{Batch, Count, Element, Message, Object, SetId, TableFamily, kind};

pub use self::reconcile::{
    Drift, correct, drift, drift_by_set, has_table, read_skeleton, reconcile, remove_table,
};
use crate::netlink::{FAMILY_HEADER, ListEnd};
use crate::{KernelError, Netlink, Reply, attribute, errno};

/// Added to the type of the message that creates an object, this is the type of the request for such objects.
const NEW_TO_GET_OFFSET: u16 = NFT_MSG_GETTABLE - NFT_MSG_NEWTABLE;
/// The attributes with the names of an object's table and chain. Other kinds of objects have their table, and
/// elements their set (`NFTA_SET_ELEM_LIST_SET`), in attributes with the same values.
const PARENT_NAMES: [u16; 2] = [NFTA_RULE_TABLE, NFTA_RULE_CHAIN];

/// Returns the number of the last nftables transaction in this network namespace.
pub fn generation(netfilter: &Netlink) -> Result<u32, KernelError> {
    read_generation(netfilter)
        .map_err(|error| KernelError::Observe { what: "the nftables generation", error })
}

fn read_generation(netfilter: &Netlink) -> io::Result<u32> {
    let request = Message::new(kind::SUBSYSTEM | NFT_MSG_GETGEN, NLM_F_REQUEST, libc::NFPROTO_UNSPEC as u8);
    let reply = netfilter.get(&request.finish())?;
    match attribute(reply.attributes(), NFTA_GEN_ID).and_then(<[u8]>::first_chunk) {
        Some(&bytes) => Ok(u32::from_be_bytes(bytes)),
        None => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Lets the kernel check a transaction without committing it, as `nft --check` does.
pub fn check_batch(batch: Batch) -> io::Result<()> {
    let mut messages = batch.finish();
    // The kernel answers a transaction without its end message, and then undoes it.
    messages.pop();
    Netlink::open(NETLINK_NETFILTER)?.transaction(&messages)
}

/// Returns the number of packets of a counter in an inet table. 0 if it does not exist.
pub fn count_of(netfilter: &Netlink, table: &str, counter: &str) -> Result<u64, KernelError> {
    let mut message =
        Message::new(kind::SUBSYSTEM | NFT_MSG_GETOBJ, NLM_F_REQUEST, TableFamily::Inet.number());
    message.text(NFTA_OBJ_TABLE, table);
    message.text(NFTA_OBJ_NAME, counter);
    message.number(NFTA_OBJ_TYPE, NFT_OBJECT_COUNTER);
    let failed = |error| KernelError::Observe { what: "an nftables counter", error };
    let reply = match netfilter.get(&message.finish()) {
        Ok(reply) => reply,
        Err(error) if errno(&error) == Some(Errno::NOENT) => return Ok(0),
        Err(error) => return Err(failed(error)),
    };
    match attribute(reply.attributes(), NFTA_OBJ_DATA) {
        Some(data) => Ok(Count::decode(data).packets),
        None => Err(failed(io::ErrorKind::InvalidData.into())),
    }
}

/// Reads the elements of a set. Empty if the set does not exist.
pub fn elements(netfilter: &Netlink, id: SetId<'_>) -> Result<BTreeSet<Element>, KernelError> {
    Ok(unsorted_elements(netfilter, id)?.into_iter().collect())
}

/// Reads the elements of a set in the kernel's order. The kernel can list one twice while it resizes the set.
pub fn unsorted_elements(netfilter: &Netlink, id: SetId<'_>) -> Result<Vec<Element>, KernelError> {
    let mut elements = Vec::new();
    for reply in dump(netfilter, kind::ELEMENTS, id.table_family, &[id.table, id.set])? {
        Element::decode_all(reply.attributes(), |element| elements.push(element));
    }
    Ok(elements)
}

/// Calls `on_list` with the attributes of each reply that lists elements of a set. So a large set needs
/// little memory. A set that does not exist has none.
///
/// Unlike [`elements`], this cannot start again if a transaction interrupts the list. Elements may then be
/// missing or repeated.
pub fn for_each_element_list(
    netfilter: &Netlink,
    id: SetId<'_>,
    mut on_list: impl FnMut(&[u8]),
) -> Result<(), KernelError> {
    let request = dump_request(kind::ELEMENTS, id.table_family, &[id.table, id.set]);
    let result = netfilter.for_each_reply(&request, |_, payload| {
        on_list(payload.get(FAMILY_HEADER..).unwrap_or_default());
    });
    match result {
        Ok(ListEnd::Complete | ListEnd::Interrupted) => Ok(()),
        Err(error) if errno(&error) == Some(Errno::NOENT) => Ok(()),
        Err(error) => Err(KernelError::Observe { what: "an nftables set", error }),
    }
}

/// Lists the objects of one kind. `within` is empty for all of the table family, or names a table, or a table
/// and the chain of rules. The result is empty if that does not exist.
pub fn list(
    netfilter: &Netlink,
    kind: u16,
    table_family: TableFamily,
    within: &[&str],
) -> Result<Vec<Object>, KernelError> {
    let mut objects = Vec::new();
    for reply in dump(netfilter, kind, table_family, within)? {
        if reply.kind != kind {
            continue;
        }
        let object =
            Object { table_family: table_family.number(), kind, attributes: reply.attributes().to_vec() };
        // The kernel filters only some lists.
        if is_within(&object, within) {
            objects.push(object);
        }
    }
    Ok(objects)
}

fn is_within(object: &Object, parents: &[&str]) -> bool {
    PARENT_NAMES.into_iter().zip(parents).all(|(attribute, name)| object.text(attribute) == *name)
}

fn dump(
    netfilter: &Netlink,
    kind: u16,
    table_family: TableFamily,
    within: &[&str],
) -> Result<Vec<Reply>, KernelError> {
    match netfilter.dump(&dump_request(kind, table_family, within)) {
        Err(error) if errno(&error) == Some(Errno::NOENT) => Ok(Vec::new()),
        other => other.map_err(|error| KernelError::Observe { what: "nftables objects", error }),
    }
}

fn dump_request(kind: u16, table_family: TableFamily, within: &[&str]) -> Vec<u8> {
    let mut message =
        Message::new(kind + NEW_TO_GET_OFFSET, NLM_F_REQUEST | NLM_F_DUMP, table_family.number());
    for (parent, name) in PARENT_NAMES.into_iter().zip(within) {
        message.text(parent, name);
    }
    message.finish()
}
