//! The fields of packets, and the parts of rules, that several chains use.
//!
//! `Field::payload` takes a header, an offset and a length in bytes. A function that "matches" adds
//! conditions to the given rule.

use std::borrow::Cow;
use std::net::IpAddr;

use weave_kernel::names::{TUN, VXLAN, VXLAN6};
use weave_kernel::uapi::ARPHRD_ETHER;
use weave_nftables::uapi::IPPROTO_ICMPV6;
use weave_nftables::{Chain, Field, IpFamily, Layer, Rule, Table, octets, packet_path};
use weave_proto::{Cidr, Names};

use crate::firewall::drop_reason::DropReason;
pub(super) use crate::firewall::elements::TUNNEL_PREFIX;
use crate::firewall::elements::{Set, device};

const MASQUERADE_MARK: [u8; 4] = packet_path::KUBE_PROXY_MARK.mask.to_ne_bytes();

/// Source and type of a frame.
pub(super) const FRAME_FROM: Field = Field::payload(Layer::Link, 6, 6);
pub(super) const FRAME_TYPE: Field = Field::payload(Layer::Link, 12, 2);
pub(super) const SOURCE: Field = Field::IPV4_SOURCE;
pub(super) const DESTINATION: Field = Field::IPV4_DESTINATION;
pub(super) const SOURCE6: Field = Field::IPV6_SOURCE;
pub(super) const DESTINATION6: Field = Field::IPV6_DESTINATION;
/// The IPv4 address at the end of an IPv6 source address.
pub(super) const EMBEDDED_SOURCE: Field = Field::payload(Layer::Network, 20, 4);
pub(super) const ICMP_TYPE: Field = Field::payload(Layer::Transport, 0, 1);
/// The source port of UDP and TCP.
pub(super) const SOURCE_PORT: Field = Field::payload(Layer::Transport, 0, 2);
pub(super) const DESTINATION_PORT: Field = Field::DESTINATION_PORT;

/// "Use another router" (RFC 792).
pub(super) const ICMP_REDIRECT: u8 = 5;

/// The chain that counts leaving connections. It exists only while the flow log is on.
pub(super) const COUNT_LEAVING: &str = "count_leaving";
/// The chain that gives outside clients the node's overlay address. A node without an address lacks it.
pub(super) const INTO_OVERLAY: &str = "into_overlay";

/// A chain that exists with all settings, and to which optional features add rules. It is in `inet weave`,
/// unless noted otherwise.
#[derive(Clone, Copy)]
pub(super) enum FixedChain {
    /// Both tables have a chain of this name.
    Prerouting,
    /// The agent's only nat chain before routing. Each further one would slow down all new connections.
    BeforeDnat,
    FromBridge,
    FromTunnel,
    OwnPrograms,
    Output,
    Postrouting,
    ToOtherAgents,
    /// In `bridge weave`.
    GuardPod,
    /// In `bridge weave`.
    GuardForward,
}

impl FixedChain {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Prerouting => packet_path::SOURCE_CHECK.name,
            Self::BeforeDnat => packet_path::BEFORE_DNAT.name,
            Self::FromBridge => "from_bridge",
            Self::FromTunnel => "from_tunnel",
            Self::OwnPrograms => packet_path::OWN_PROGRAMS.name,
            Self::Output => packet_path::FROM_NODE.name,
            Self::Postrouting => packet_path::CONTAINMENT.name,
            Self::ToOtherAgents => "to_other_agents",
            Self::GuardPod => "pod",
            Self::GuardForward => packet_path::GUARD_FORWARD.name,
        }
    }

    /// Returns the chain's rules. Panics if the chain belongs to the other table.
    #[expect(clippy::expect_used, reason = "no setting or input removes a fixed chain")]
    fn rules_mut(self, table: &mut Table) -> &mut Vec<Rule> {
        &mut find_chain(table, self.name()).expect("a table is created with its fixed chains").rules
    }
}

pub(super) const fn rule() -> Rule {
    Rule::new()
}

/// Returns a chain to which other rules lead.
pub(super) const fn chain(name: &'static str, rules: Vec<Rule>) -> Chain {
    Chain { name: Cow::Borrowed(name), hook: None, rules }
}

/// Inserts rules at the start of a chain.
pub(super) fn prepend(table: &mut Table, chain: FixedChain, rules: impl IntoIterator<Item = Rule>) {
    chain.rules_mut(table).splice(..0, rules);
}

/// Adds a rule at the end of a chain.
pub(super) fn append(table: &mut Table, chain: FixedChain, rule: Rule) {
    chain.rules_mut(table).push(rule);
}

/// Like [`prepend`], for a chain that exists only with some settings, and rules that matter only then.
pub(super) fn prepend_if_present(table: &mut Table, name: &str, rules: impl IntoIterator<Item = Rule>) {
    if let Some(chain) = find_chain(table, name) {
        chain.rules.splice(..0, rules);
    }
}

fn find_chain<'a>(table: &'a mut Table, name: &str) -> Option<&'a mut Chain> {
    table.chains.iter_mut().find(|chain| chain.name == name)
}

pub(super) fn count_and_drop(rule: Rule, reason: DropReason) -> Rule {
    rule.count(reason.name()).drop()
}

/// Matches packets that leave by a device outside the overlay.
pub(super) fn leaving_overlay(names: &Names, rule: Rule) -> Rule {
    except_devices(rule, Field::OUTPUT_NAME, &["lo", names.bridge, VXLAN, VXLAN6, TUN])
        .lacks_prefix(Field::OUTPUT_NAME, names.port_prefix)
}

/// Matches a server's packets, and ICMP errors about a client's packets.
pub(super) fn is_reply() -> Rule {
    const IP_CT_DIR_REPLY: u8 = 1;
    rule().equals(Field::CONNECTION_DIRECTION, [IP_CT_DIR_REPLY])
}

/// Matches pings (RFC 792, RFC 4443).
pub(super) fn echo_request(family: IpFamily) -> Rule {
    match family {
        IpFamily::V4 => rule().ipv4().icmp().equals(ICMP_TYPE, [8]),
        IpFamily::V6 => rule().ipv6().equals(Field::PROTOCOL, [IPPROTO_ICMPV6]).equals(ICMP_TYPE, [128]),
    }
}

/// Matches connections whose destination is translated, as for a published port or a Service.
pub(super) fn with_dnat(rule: Rule) -> Rule {
    rule.differs(dnat_flag(), [0; 4])
}

pub(super) fn without_dnat(rule: Rule) -> Rule {
    rule.equals(dnat_flag(), [0; 4])
}

fn dnat_flag() -> Field {
    const IPS_DST_NAT: u32 = 1 << 5;
    Field::CONNECTION_STATUS.masked(IPS_DST_NAT.to_ne_bytes())
}

/// Matches packets that kube-proxy has marked for masquerading.
pub(super) fn marked_for_masquerade(rule: Rule) -> Rule {
    rule.equals(Field::MARK.masked(MASQUERADE_MARK), MASQUERADE_MARK)
}

pub(super) fn not_marked_for_masquerade(rule: Rule) -> Rule {
    rule.equals(Field::MARK.masked(MASQUERADE_MARK), [0; 4])
}

/// Matches packets that have arrived in an Ethernet frame.
pub(super) fn from_ethernet(rule: Rule) -> Rule {
    rule.equals(Field::INPUT_TYPE, ARPHRD_ETHER.to_ne_bytes())
}

/// Matches UDP packets to an agent's port.
pub(super) fn to_agent_port(rule: Rule) -> Rule {
    rule.udp().within([DESTINATION_PORT], Set::AgentPorts.name())
}

pub(super) fn to_vxlan(names: &Names, rule: Rule) -> Rule {
    rule.udp().equals(DESTINATION_PORT, names.vxlan_port.to_be_bytes())
}

/// Matches packets whose device, the input or output name in `field`, is none of `names`.
/// List the most frequent device first, because the first equal name ends the rule.
pub(super) fn except_devices(rule: Rule, field: Field, names: &[&str]) -> Rule {
    names.iter().fold(rule, |rule, name| rule.differs(field.clone(), device(name)))
}

/// Matches packets whose `address` is in the network.
pub(super) fn equals_network(rule: Rule, address: Field, network: Cidr) -> Rule {
    equals_prefix(rule, address, network.first(), network.prefix())
}

pub(super) fn differs_network(rule: Rule, address: Field, network: Cidr) -> Rule {
    differs_prefix(rule, address, network.first(), network.prefix())
}

/// Matches packets whose `address` has the same leading `bits` as `first`.
pub(super) fn equals_prefix(rule: Rule, address: Field, first: impl Into<IpAddr>, bits: u8) -> Rule {
    let (field, value) = address.leading(&octets(first.into()), bits);
    rule.equals(field, value)
}

pub(super) fn differs_prefix(rule: Rule, address: Field, first: impl Into<IpAddr>, bits: u8) -> Rule {
    let (field, value) = address.leading(&octets(first.into()), bits);
    rule.differs(field, value)
}
