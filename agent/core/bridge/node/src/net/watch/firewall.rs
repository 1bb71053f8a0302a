//! Watches the agent's nftables tables, and the rules of other programs' firewalls.

use netlink_sys::protocols::NETLINK_NETFILTER;
use weave_kernel::KernelError;
use weave_kernel::netlink::{Header, Netlink};
use weave_nftables::kind;
use weave_nftables::uapi::{
    NFNLGRP_NFTABLES, NFT_MSG_DELRULE, NFT_MSG_DELSETELEM, NFT_MSG_NEWRULE, NFT_MSG_NEWSETELEM,
    NFTA_RULE_CHAIN, NFTA_TABLE_NAME,
};

use crate::firewall::foreign::ForeignChain;
use crate::firewall::programs::is_generated;

use super::subscription::{Subscription, notified_attribute};

/// The attribute with the table's name. It is the same in all notifications about nftables objects.
const TABLE_NAME: u16 = NFTA_TABLE_NAME;
/// The attribute with a rule's chain, or with the set of elements (`NFTA_SET_ELEM_LIST_SET`).
const CHAIN_OR_SET_NAME: u16 = NFTA_RULE_CHAIN;
/// The high byte of a message's type is the subsystem of netfilter.
const SUBSYSTEM_MASK: u16 = 0xff00;

/// Waits until another program changes the agent's nftables tables of one name.
pub struct FirewallWatch {
    subscription: Subscription,
    table: &'static str,
    /// The port number of the socket by which the agent changes its tables.
    own_port: u32,
}

impl FirewallWatch {
    /// `own` is the socket by which the agent changes its tables. Must be called in a tokio runtime.
    pub fn open(table: &'static str, own: &Netlink) -> Result<Self, KernelError> {
        let subscription = Subscription::open(NETLINK_NETFILTER, &[NFNLGRP_NFTABLES])?;
        Ok(Self { subscription, table, own_port: own.port()? })
    }

    /// Waits until another program has changed the tables, or notifications were lost.
    pub async fn changed(&mut self) {
        self.subscription
            .wait_for(|header, payload| is_foreign_change(self.table, self.own_port, header, payload))
            .await;
    }

    /// Reads the queued notifications. Returns whether another program may have changed the tables.
    pub(in crate::net) fn drain(&mut self) -> bool {
        self.subscription
            .drain_for(|header, payload| is_foreign_change(self.table, self.own_port, header, payload))
    }
}

/// Returns whether another program has changed a table with this name.
pub(super) fn is_foreign_change(table: &str, own_port: u32, header: Header, payload: &[u8]) -> bool {
    let is_about_nftables = header.kind & SUBSYSTEM_MASK == kind::SUBSYSTEM;
    is_about_nftables && header.sender != own_port && notified_name(payload, TABLE_NAME) == Some(table)
}

/// Finds out whether another program has changed the rules or sets of its firewall in nftables.
///
/// Comparing the number of rules would miss a rule that takes the place of another. For example, ufw tries
/// the kernel's features with temporary rules just before it adds the operator's rule.
pub(in crate::net) struct ForeignRuleWatch {
    subscription: Subscription,
    /// The port number of the socket by which the agent adds its accept rules.
    own_port: u32,
}

impl ForeignRuleWatch {
    /// `own` is the socket by which the agent adds its accept rules. Must be called in a tokio runtime.
    pub(in crate::net) fn open(own: &Netlink) -> Result<Self, KernelError> {
        let subscription = Subscription::open(NETLINK_NETFILTER, &[NFNLGRP_NFTABLES])?;
        Ok(Self { subscription, own_port: own.port()? })
    }

    /// Reads the queued notifications. Returns whether the table of one of these chains may have changed.
    pub(in crate::net) fn drain(&mut self, chains: &[ForeignChain]) -> bool {
        self.subscription.drain_for(|header, payload| {
            let Some(table) = table_of_changed_rule(header, payload) else { return false };
            header.sender != self.own_port && chains.iter().any(|chain| chain.table == table)
        })
    }
}

/// Returns the table of a notification about a rule or about the elements of a set. `None` if these are
/// in a table, chain or set that a program generates ([`is_generated`]), and for all other notifications.
fn table_of_changed_rule(header: Header, payload: &[u8]) -> Option<&str> {
    let message_type = header.kind.checked_sub(kind::SUBSYSTEM)?;
    if !matches!(message_type, NFT_MSG_NEWRULE | NFT_MSG_DELRULE | NFT_MSG_NEWSETELEM | NFT_MSG_DELSETELEM) {
        return None;
    }
    let table = notified_name(payload, TABLE_NAME)?;
    let chain_or_set = notified_name(payload, CHAIN_OR_SET_NAME)?;
    if !is_generated(table) && !is_generated(chain_or_set) { Some(table) } else { None }
}

fn notified_name(payload: &[u8], wanted: u16) -> Option<&str> {
    str::from_utf8(notified_attribute(payload, wanted)?.strip_suffix(&[0])?).ok()
}
