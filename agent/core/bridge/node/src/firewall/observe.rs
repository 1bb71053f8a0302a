//! Reads the agent's nftables tables from the kernel, for comparison with the desired ones. Also reads the
//! counters of drops.

use weave_kernel::nftables::{elements, has_table, list, read_skeleton};
use weave_kernel::{KernelError, Netlink};
use weave_nftables::uapi::NFTA_OBJ_DATA;
use weave_nftables::{Count, Element as RawElement, kind};

use super::drop_reason::{Counters, DropReason};
use super::elements::{Set, TABLE, TABLE_FAMILIES};
use super::ruleset::{ObservedRuleset, Ruleset};

/// Reads the agent's tables with their elements.
pub(crate) fn observe(netfilter: &Netlink) -> Result<ObservedRuleset, KernelError> {
    observe_except(netfilter, &[])
}

/// Reads the agent's tables, but assumes that the sets with [`Set::is_per_peer`] are as `desired`. They are
/// long in a large mesh.
pub(crate) fn observe_assuming_peers(
    netfilter: &Netlink,
    desired: &Ruleset,
) -> Result<ObservedRuleset, KernelError> {
    let per_peer: Vec<Set> = Set::ALL.into_iter().filter(|set| set.is_per_peer()).collect();
    let mut observed = observe_except(netfilter, &per_peer)?;
    for set in per_peer {
        observed.sets.insert(set, desired.encoded(set).collect());
    }
    Ok(observed)
}

fn observe_except(netfilter: &Netlink, skipped: &[Set]) -> Result<ObservedRuleset, KernelError> {
    let mut observed = ObservedRuleset::default();
    for table_family in TABLE_FAMILIES {
        observed.objects.extend(read_skeleton(netfilter, table_family, TABLE)?);
    }

    // Tables that were deleted between two of these lists would otherwise count as merely changed.
    if observed.objects.is_empty() || !has_tables(netfilter)? {
        return Ok(ObservedRuleset::default());
    }

    for set in Set::ALL.into_iter().filter(|set| !skipped.contains(set)) {
        // Desired elements have no counts, so a count would make equal elements differ.
        let without_count = |element| RawElement { count: None, ..element };
        let found = elements(netfilter, set.id())?;
        observed.sets.insert(set, found.into_iter().map(without_count).collect());
    }
    Ok(observed)
}

fn has_tables(netfilter: &Netlink) -> Result<bool, KernelError> {
    for table_family in TABLE_FAMILIES {
        if has_table(netfilter, table_family, TABLE)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reads the counters of dropped packets.
pub(crate) fn counters(netfilter: &Netlink) -> Result<Counters, KernelError> {
    let mut counters = Counters::new();
    for table_family in TABLE_FAMILIES {
        for counter in list(netfilter, kind::COUNTER, table_family, &[TABLE])? {
            if let Some(reason) = DropReason::ALL.into_iter().find(|reason| reason.name() == counter.name())
                && let Some(data) = counter.value(NFTA_OBJ_DATA)
            {
                counters.insert(reason, Count::decode(data));
            }
        }
    }
    Ok(counters)
}
