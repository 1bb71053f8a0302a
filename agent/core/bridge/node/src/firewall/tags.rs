//! The tables `inet weave_gates` and `bridge weave_gates`. They tag packets for the gates (`net::gates`), after all other
//! chains have let them pass.
//!
//! The tag comes from a verdict map. Since Linux 6.9, a flush empties all maps at one moment, while packets still pass the rules. The
//! policies then allow a packet by mistake, but it gets no tag.

use std::collections::BTreeSet;

use rustix::io::Errno;
use weave_kernel::names::DEVICE_PREFIX;
use weave_kernel::nftables::{Drift, drift};
use weave_kernel::{KernelError, Netlink, errno};
use weave_nftables::packet_path::{GATE_TAG, GATES_TABLE, TAG_AFTER_IPVS, TAG_FORWARDED, TAG_FROM_PODS};
use weave_nftables::{Batch, Chain, Field, FilledTable, KeyField, Rule, Table, TableFamily, Verdict};
use weave_proto::Names;

use super::desired::BROADCAST;
use super::elements::{Element, IPV4, IPV6, Set};

/// The map from both versions of IP to the chain [`TAG`].
const TAGS: &str = "tags";
const TAG: &str = "tag";

/// Returns whether the kernel has both tables, unchanged.
pub(crate) fn are_in_kernel(netfilter: &Netlink, names: &Names) -> Result<bool, KernelError> {
    for table in tables(names) {
        if !matches!(drift(netfilter, &table)?, Drift::None) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Creates or replaces both tables.
pub(crate) fn write(netfilter: &Netlink, names: &Names) -> Result<(), KernelError> {
    commit(netfilter, Batch::new(), names)
}

/// Like [`write`], but does nothing while the guard is missing. The kernel checks that in the same transaction, so no flush
/// comes in between.
pub(crate) fn write_behind_guard(netfilter: &Netlink, names: &Names) -> Result<(), KernelError> {
    let mut batch = Batch::new();
    // The guard has this element already.
    batch.add_elements(Set::Receivers.id(), [&Element::Receiver(BROADCAST).encode()]);
    match commit(netfilter, batch, names) {
        Err(KernelError::Step { error, .. }) if errno(&error) == Some(Errno::NOENT) => Ok(()),
        result => result,
    }
}

fn commit(netfilter: &Netlink, mut batch: Batch, names: &Names) -> Result<(), KernelError> {
    for table in &tables(names) {
        batch.replace_table(&table.skeleton, |set| table.elements.get(set).into_iter().flatten());
    }
    let failed =
        |error| KernelError::Step { step: format!("write the nftables tables {GATES_TABLE}"), error };
    netfilter.transaction(&batch.finish()).map_err(failed)
}

fn tables(names: &Names) -> [FilledTable; 2] {
    let tag = |rule: Rule| rule.map(Field::NETWORK_PROTOCOL, TAGS);
    let from_pods = vec![tag(Rule::new().has_prefix(Field::INPUT_NAME, names.port_prefix))];
    let to_pods = vec![
        tag(Rule::new().has_prefix(Field::OUTPUT_NAME, names.port_prefix)),
        tag(Rule::new().has_prefix(Field::OUTPUT_NAME, DEVICE_PREFIX)),
    ];
    [
        table(TableFamily::Bridge, vec![TAG_FROM_PODS.chain(from_pods)]),
        table(TableFamily::Inet, vec![TAG_FORWARDED.chain(to_pods.clone()), TAG_AFTER_IPVS.chain(to_pods)]),
    ]
}

fn table(table_family: TableFamily, mut chains: Vec<Chain>) -> FilledTable {
    chains.push(Chain {
        name: TAG.into(),
        hook: None,
        rules: vec![Rule::new().set_priority(GATE_TAG).accept()],
    });
    let elements = BTreeSet::from([IPV4, IPV6].map(|ether_type| weave_nftables::Element {
        verdict: Some(Verdict::Goto(TAG.to_owned())),
        ..weave_nftables::Element::new(ether_type.into())
    }));
    // With a size, the kernel uses a faster hash table.
    let map = weave_nftables::Set {
        size: Some(2),
        ..weave_nftables::Set::verdict_map(TAGS, vec![KeyField::EtherType])
    };
    FilledTable {
        skeleton: Table { table_family, name: GATES_TABLE, counters: Vec::new(), sets: vec![map], chains },
        elements: [(TAGS.to_owned(), elements)].into(),
    }
}
