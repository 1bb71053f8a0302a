//! Lets a pod send ICMP errors only about packets that were sent to it.
//!
//! An error quotes the start of a packet (RFC 792, RFC 4443). The receiver does not check who sent the error.
//! It ends the quoted connection, or lowers the MTU of the path to the quoted destination. So the quoted
//! destination must be the error's source, which the guard has checked. Redirects and source quenches are
//! always dropped. The *guard* ([`super::guard`]) is the anti-spoofing filter at the pods' ports.
//!
//! The rules are in `prerouting` of the table `inet weave`. There the kernel has reassembled fragments, which
//! the guard sees one by one. It has not yet translated the quote back to the address of a Service or a
//! hostPort.
//!
//! That translation can turn a valid quote into one about the node's own address. So a pod's "too big" never
//! goes to a peer's underlay address, where it would lower the MTU between the two nodes. Other hosts get it,
//! because a pod may run a VPN.

use weave_kernel::names::DEVICE_PREFIX;
use weave_nftables::uapi::{IPPROTO_ICMP, IPPROTO_ICMPV6, IPPROTO_TCP};
use weave_nftables::{Chain, Field, IpFamily, Layer, Rule, Table, Verdict};
use weave_proto::Ipv6Range;

use super::common::{
    DESTINATION6, EMBEDDED_SOURCE, FixedChain, ICMP_REDIRECT, ICMP_TYPE, SOURCE, chain, count_and_drop,
    differs_network, equals_network, prepend, rule,
};
use super::inputs::PodFamily;
use crate::firewall::drop_reason::DropReason;
use crate::firewall::elements::Set;
use crate::firewall::narrow_paths::{self, ERRORS_PER_SECOND, ICMPV6_PKT_TOOBIG, RATES};

const ICMP: [u8; 1] = [IPPROTO_ICMP];
const ICMPV6: [u8; 1] = [IPPROTO_ICMPV6];
const TCP: [u8; 1] = [IPPROTO_TCP];

// Types of ICMP errors (RFC 792), with their names from linux/icmp.h.
pub(super) const ICMP_DEST_UNREACH: u8 = 3;
const ICMP_SOURCE_QUENCH: u8 = 4;
const ICMP_TIME_EXCEEDED: u8 = 11;
const ICMP_PARAMETERPROB: u8 = 12;
/// The code of [`ICMP_DEST_UNREACH`] for a packet that is too big.
const ICMP_FRAG_NEEDED: u8 = 4;
/// The flag in the state of a connection for errors about it: `NF_CT_STATE_BIT(IP_CT_RELATED)`.
const RELATED: [u8; 4] = 4_u32.to_ne_bytes();
/// The bit that is set in all types of ICMPv6 except errors.
const INFORMATIONAL: [u8; 1] = [0x80];

pub(super) const TYPE_AND_CODE: Field = Field::payload(Layer::Transport, 0, 2);
const MTU: Field = Field::payload(Layer::Transport, 4, 4);
/// Where the quoted packet starts: after the header of ICMP or ICMPv6.
pub(super) const QUOTE_AT: u32 = 8;
const QUOTED_DESTINATION: Field = Field::payload(Layer::Transport, QUOTE_AT + 16, 4);
const QUOTED_NEXT_HEADER: Field = Field::payload(Layer::Transport, QUOTE_AT + 6, 1);
const QUOTED_DESTINATION6: Field = Field::payload(Layer::Transport, QUOTE_AT + 24, 16);
/// The end of [`QUOTED_DESTINATION6`]. A pod's IPv6 address ends with its IPv4 address.
const EMBEDDED_QUOTED_DESTINATION: Field = Field::payload(Layer::Transport, QUOTE_AT + 36, 4);

/// Matches packets whose protocol is known and is not ICMP, nor ICMPv6 if pods have IPv6. They need none of
/// these checks.
pub(super) fn except_icmp(rule: Rule, has_ipv6: bool) -> Rule {
    let rule = rule.differs(Field::PROTOCOL, ICMP);
    if has_ipv6 { rule.differs(Field::PROTOCOL, ICMPV6) } else { rule }
}

/// Returns the last rules of the chain `from_bridge`, and the chains to which they lead.
pub(super) fn from_pods(ipv6: Option<Ipv6Range>) -> (Vec<Rule>, Vec<Chain>) {
    let icmp = rule().ipv4().icmp();
    let mut rules = Vec::new();
    for kind in [ICMP_DEST_UNREACH, ICMP_TIME_EXCEEDED, ICMP_PARAMETERPROB] {
        rules.push(icmp.clone().equals(ICMP_TYPE, [kind]).goto("icmp_error"));
    }
    for kind in [ICMP_SOURCE_QUENCH, ICMP_REDIRECT] {
        rules.push(drop_as_forged(icmp.clone().equals(ICMP_TYPE, [kind])));
    }
    let mut chains = vec![quote_check("icmp_error", [SOURCE, QUOTED_DESTINATION])];

    if let Some(range) = ipv6 {
        let icmpv6 = rule().ipv6().equals(Field::PROTOCOL, ICMPV6);
        rules.extend([
            rule().differs(Field::PROTOCOL, ICMPV6).accept(),
            icmpv6.clone().equals(ICMP_TYPE.masked(INFORMATIONAL), INFORMATIONAL).accept(),
            equals_network(icmpv6, QUOTED_DESTINATION6, range.cidr()).goto("icmpv6_error"),
            // This includes fragments inside of fragments, which can hide the protocol or the type.
            drop_as_forged(rule().ipv6()),
        ]);
        chains.push(quote_check("icmpv6_error", [EMBEDDED_SOURCE, EMBEDDED_QUOTED_DESTINATION]));
    }
    (rules, chains)
}

/// Returns a chain that accepts an error whose source and quoted destination, the `fields`, are the same
/// address of a pod.
fn quote_check(name: &'static str, fields: [Field; 2]) -> Chain {
    chain(name, vec![rule().within(fields, Set::OwnQuotes.name()).accept(), drop_as_forged(rule())])
}

fn drop_as_forged(rule: Rule) -> Rule {
    count_and_drop(rule, DropReason::ForgedIcmp)
}

/// Returns the rule that drops "too big" on its way from the overlay to a peer's underlay address.
pub(super) fn too_big_to_peers(family: &PodFamily) -> Rule {
    let to_peer = too_big(family.ip).within([family.ip.destination()], family.peers.name());
    count_and_drop(to_peer.has_prefix(Field::INPUT_NAME, DEVICE_PREFIX), DropReason::ForgedIcmp)
}

/// Notes "packet too big" from other networks to pods ([`narrow_paths`]). Errors about TCP are left out,
/// because it lowers its segment size and sends no fragments.
pub(super) fn note_narrow_paths(table: &mut Table, range: Ipv6Range) {
    let to_pod = equals_network(too_big(IpFamily::V6), DESTINATION6, range.cidr())
        .differs(Field::CONNECTION_STATE.masked(RELATED), [0; 4]);
    prepend(table, FixedChain::Postrouting, [to_pod.verdict(Verdict::Jump("narrow_path".to_owned()))]);

    let from_outside =
        differs_network(rule(), QUOTED_DESTINATION6, range.cidr()).differs(QUOTED_NEXT_HEADER, TCP);
    let burst = ERRORS_PER_SECOND;
    let too_fast = from_outside.clone().ipv6().rate_above(DESTINATION6, RATES, ERRORS_PER_SECOND, burst);
    let note = from_outside.add_to_set([QUOTED_DESTINATION6, MTU], narrow_paths::SET);
    table.chains.push(chain("narrow_path", vec![too_fast.verdict(Verdict::Return), note]));
    table.sets.extend(narrow_paths::sets());
}

/// Matches the errors that lower the MTU of a path.
fn too_big(ip: IpFamily) -> Rule {
    match ip {
        IpFamily::V4 => rule().ipv4().icmp().equals(TYPE_AND_CODE, [ICMP_DEST_UNREACH, ICMP_FRAG_NEEDED]),
        IpFamily::V6 => rule().ipv6().equals(Field::PROTOCOL, ICMPV6).equals(ICMP_TYPE, [ICMPV6_PKT_TOOBIG]),
    }
}
