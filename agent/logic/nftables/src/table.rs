//! Describes nftables tables and chains, and turns them into the objects that are sent to the kernel or compared with its own.

use std::borrow::Cow;

use crate::expression::{COUNTER, IpFamily, Rule};
use crate::message::Message;
use crate::object::{CHAIN_NAME, OBJECT_NAME, Object, RULE_CHAIN, TABLE_NAME, kind};
use crate::set::Set;

/// Which packets a table sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TableFamily {
    /// Routed and local IPv4 and IPv6 packets.
    Inet,
    /// Routed and local IPv4 packets. iptables uses this table family.
    Ipv4,
    /// Routed and local IPv6 packets. ip6tables uses this table family.
    Ipv6,
    /// Frames on a bridge.
    Bridge,
}

impl From<IpFamily> for TableFamily {
    fn from(family: IpFamily) -> Self {
        match family {
            IpFamily::V4 => Self::Ipv4,
            IpFamily::V6 => Self::Ipv6,
        }
    }
}

impl TableFamily {
    /// Returns the name in nft.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Inet => "inet",
            Self::Ipv4 => "ip",
            Self::Ipv6 => "ip6",
            Self::Bridge => "bridge",
        }
    }

    /// Returns the kernel's number (`NFPROTO_…`).
    pub const fn number(self) -> u8 {
        match self {
            Self::Inet => 1,
            Self::Ipv4 => 2,
            Self::Ipv6 => 10,
            Self::Bridge => 7,
        }
    }
}

/// A table with its contents, except the elements of its sets.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct Table {
    pub table_family: TableFamily,
    pub name: &'static str,
    pub counters: Vec<&'static str>,
    pub sets: Vec<Set>,
    pub chains: Vec<Chain>,
}

/// Identifies a set in the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct SetId<'a> {
    pub table_family: TableFamily,
    pub table: &'a str,
    pub set: &'a str,
}

/// A chain of rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    /// The chain's name. It must not be a keyword in any version of nft, or nft cannot load the output of `nft list`.
    pub name: Cow<'static, str>,
    /// `None` if packets come only from other chains.
    pub hook: Option<BaseHook>,
    /// Its rules, in order.
    pub rules: Vec<Rule>,
}

/// Where packets enter a base chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct BaseHook {
    pub hook_type: HookType,
    pub hook: Hook,
    /// Chains with a lower priority come first.
    pub priority: i32,
}

impl BaseHook {
    /// Returns the hook of a chain that accepts and drops packets.
    pub const fn filter(hook: Hook, priority: i32) -> Self {
        Self { hook_type: HookType::Filter, hook, priority }
    }

    /// Returns the hook of a chain that translates addresses.
    pub const fn nat(hook: Hook, priority: i32) -> Self {
        Self { hook_type: HookType::Nat, hook, priority }
    }
}

/// The type of a base chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookType {
    /// Accept and drop.
    Filter,
    /// Translate addresses. The chain sees only the first packet of a connection.
    Nat,
}

/// The point in the kernel at which a base chain sees packets (`NF_INET_…`, `NF_BR_…`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// Before routing.
    Prerouting = 0,
    /// To a local process.
    Input = 1,
    /// Between two devices.
    Forward = 2,
    /// From a local process.
    Output = 3,
    /// Before a device sends.
    Postrouting = 4,
}

impl Table {
    /// Returns the table and its contents. Each object refers only to earlier ones.
    pub fn objects(&self) -> Vec<Object> {
        let (mut objects, table_family) = (Vec::new(), self.table_family);
        let mut add = |kind, describe: &dyn Fn(&mut Message)| {
            objects.push(object(table_family, self.name, kind, describe))
        };
        add(kind::TABLE, &|table| table.number(2, 0)); // NFTA_TABLE_FLAGS
        for counter in &self.counters {
            add(kind::COUNTER, &|object| {
                object.text(OBJECT_NAME, counter);
                object.number(3, COUNTER); // NFTA_OBJ_TYPE
            });
        }
        for set in &self.sets {
            add(kind::SET, &|object| {
                object.text(OBJECT_NAME, &set.name);
                set.describe(object);
            });
        }
        for chain in &self.chains {
            add(kind::CHAIN, &|object| chain.describe(object));
        }
        for chain in &self.chains {
            objects.extend(chain.rules.iter().map(|rule| rule.object(table_family, self.name, &chain.name)));
        }
        objects
    }
}

impl Rule {
    /// Returns the rule as an object of a chain.
    pub fn object(&self, table_family: TableFamily, table: &str, chain: &str) -> Object {
        object(table_family, table, kind::RULE, |object| {
            object.text(RULE_CHAIN, chain);
            object.nest(4, |list| self.expressions().iter().for_each(|it| it.encode(list))); // NFTA_RULE_EXPRESSIONS
        })
    }
}

fn object(table_family: TableFamily, table: &str, kind: u16, describe: impl FnOnce(&mut Message)) -> Object {
    let mut list = Message::list();
    list.text(TABLE_NAME, table);
    describe(&mut list);
    Object { table_family: table_family.number(), kind, attributes: list.into_list() }
}

impl Chain {
    fn describe(&self, chain: &mut Message) {
        chain.text(CHAIN_NAME, &self.name);
        let Some(BaseHook { hook_type, hook, priority }) = self.hook else { return };
        let hook_attributes = |data: &mut Message| {
            data.number(1, hook as u32); // NFTA_HOOK_HOOKNUM
            data.number(2, priority.cast_unsigned()); // NFTA_HOOK_PRIORITY
        };
        chain.nest(4, hook_attributes); // NFTA_CHAIN_HOOK
        chain.number(5, 1); // NFTA_CHAIN_POLICY: accept
        chain.text(7, if hook_type == HookType::Nat { "nat" } else { "filter" }); // NFTA_CHAIN_TYPE
    }
}
