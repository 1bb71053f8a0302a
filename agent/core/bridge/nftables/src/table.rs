//! Describes nftables tables and chains, and turns them into the objects that are sent to the kernel or
//! compared with its own.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use crate::element::Element;
use crate::expression::{IpFamily, Rule};
use crate::message::Message;
use crate::object::{Object, TABLE_NAME, kind};
use crate::set::Set;
use crate::uapi::{
    NF_ACCEPT, NF_INET_FORWARD, NF_INET_LOCAL_IN, NF_INET_LOCAL_OUT, NF_INET_POST_ROUTING,
    NF_INET_PRE_ROUTING, NFPROTO_BRIDGE, NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6, NFPROTO_NETDEV,
    NFT_OBJECT_COUNTER, NFTA_CHAIN_HOOK, NFTA_CHAIN_NAME, NFTA_CHAIN_POLICY, NFTA_CHAIN_TYPE,
    NFTA_HOOK_HOOKNUM, NFTA_HOOK_PRIORITY, NFTA_OBJ_NAME, NFTA_OBJ_TYPE, NFTA_RULE_CHAIN,
    NFTA_RULE_EXPRESSIONS, NFTA_RULE_USERDATA, NFTA_SET_NAME, NFTA_TABLE_FLAGS,
};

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
    /// Frames that one device receives or sends.
    Netdev,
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
            Self::Netdev => "netdev",
        }
    }

    /// Returns the kernel's number (`NFPROTO_…`).
    pub const fn number(self) -> u8 {
        match self {
            Self::Inet => NFPROTO_INET,
            Self::Ipv4 => NFPROTO_IPV4,
            Self::Ipv6 => NFPROTO_IPV6,
            Self::Bridge => NFPROTO_BRIDGE,
            Self::Netdev => NFPROTO_NETDEV,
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

/// A table with the elements of its sets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilledTable {
    /// All of the table except the elements.
    pub skeleton: Table,
    /// The elements by the name of their set. A set that rules fill has no entry.
    pub elements: BTreeMap<String, BTreeSet<Element>>,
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
    /// The chain's name. It must not be a keyword in any version of nft, or nft cannot load the output of
    /// `nft list`.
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
#[repr(u32)]
pub enum Hook {
    /// Before routing.
    Prerouting = NF_INET_PRE_ROUTING,
    /// To a local process.
    Input = NF_INET_LOCAL_IN,
    /// Between two devices.
    Forward = NF_INET_FORWARD,
    /// From a local process.
    Output = NF_INET_LOCAL_OUT,
    /// Before a device sends.
    Postrouting = NF_INET_POST_ROUTING,
}

impl Table {
    /// Returns the table and its contents. Each object refers only to earlier ones.
    pub fn objects(&self) -> Vec<Object> {
        let table_family = self.table_family;
        // With explicit flags, the comparison notices a table that another program has made dormant.
        let mut objects =
            vec![object(table_family, self.name, kind::TABLE, |table| table.number(NFTA_TABLE_FLAGS, 0))];
        for counter in &self.counters {
            objects.push(object(table_family, self.name, kind::COUNTER, |message| {
                message.text(NFTA_OBJ_NAME, counter);
                message.number(NFTA_OBJ_TYPE, NFT_OBJECT_COUNTER);
            }));
        }
        for set in &self.sets {
            objects.push(object(table_family, self.name, kind::SET, |message| {
                message.text(NFTA_SET_NAME, &set.name);
                set.encode(message);
            }));
        }
        for chain in &self.chains {
            objects.push(object(table_family, self.name, kind::CHAIN, |message| chain.encode(message)));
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
        object(table_family, table, kind::RULE, |message| {
            message.text(NFTA_RULE_CHAIN, chain);
            message.nest(NFTA_RULE_EXPRESSIONS, |list| {
                for expression in self.expressions() {
                    expression.encode(list);
                }
            });
        })
    }

    /// Like [`Self::object`], with a comment, which is cut after 127 bytes. Both nft and iptables list this form, and nft loads
    /// it again. That does not hold for the match `comment` of iptables.
    pub fn commented_object(
        &self,
        table_family: TableFamily,
        table: &str,
        chain: &str,
        comment: &str,
    ) -> Object {
        // The user data has the format of libnftnl: a byte for the type, one for the length, and a C string.
        const NFTNL_UDATA_RULE_COMMENT: u8 = 0;
        let text: Vec<u8> = comment.bytes().take(127).chain([0]).collect();
        let data = [vec![NFTNL_UDATA_RULE_COMMENT, text.len() as u8], text].concat();
        let mut object = self.object(table_family, table, chain);
        object.attributes.extend(Message::encode_attributes(|rule| rule.bytes(NFTA_RULE_USERDATA, &data)));
        object
    }
}

/// Returns an object of a table. `encode` appends the attributes that follow the table's name.
fn object(table_family: TableFamily, table: &str, kind: u16, encode: impl FnOnce(&mut Message)) -> Object {
    let attributes = Message::encode_attributes(|message| {
        message.text(TABLE_NAME, table);
        encode(message);
    });
    Object { table_family: table_family.number(), kind, attributes }
}

impl Chain {
    /// Appends the chain's attributes. A base chain accepts the packets that none of its rules drops.
    fn encode(&self, chain: &mut Message) {
        chain.text(NFTA_CHAIN_NAME, &self.name);
        let Some(BaseHook { hook_type, hook, priority }) = self.hook else { return };
        chain.nest(NFTA_CHAIN_HOOK, |data| {
            data.number(NFTA_HOOK_HOOKNUM, hook as u32);
            data.number(NFTA_HOOK_PRIORITY, priority.cast_unsigned());
        });
        chain.number(NFTA_CHAIN_POLICY, NF_ACCEPT);
        let type_name = match hook_type {
            HookType::Filter => "filter",
            HookType::Nat => "nat",
        };
        chain.text(NFTA_CHAIN_TYPE, type_name);
    }
}
