//! The chains of `inet weave_policy` whose names are constants: the base chains, which send a packet to the
//! chains of its pods, and those that count and drop denied packets.
//!
//! The table for multicast repeats some of them.
//!
//! IPVS chooses the backend of a Service only in the hook `input`, so a connection to an address of the node is
//! judged after that, by one of two chains:
//!
//! ```text
//!   prerouting ─▶ input: IPVS ─┬─ no Service, or its backend is on the host ─▶ `local_servers` ─▶ the server
//!                              └─ any other backend ─▶ `output` ─▶ postrouting: masquerading
//! ```
//! Both see the client's own address and the real destination, as `forward` does after DNAT. Replies are routed
//! as usual.

use weave_nftables::flow_counters::{self, CounterSet, Packets};
use weave_nftables::packet_path;
use weave_nftables::uapi::{IFNAMSIZ, PACKET_HOST, RTN_LOCAL};
use weave_nftables::{Chain, Field, Icmpv6, IpFamily, Rule, Verdict, octets};
use weave_proto::Ipv6Range;

use super::{
    ALLOWED, EGRESS, FORBIDDEN, INGRESS, ITSELF, PORT, PROTOCOLS_WITH_PORTS, denials_set, deny_chain,
    families, set_name,
};
use crate::{Direction, Ruleset};

/// The bits `NF_CT_STATE_BIT(IP_CT_ESTABLISHED)` and `NF_CT_STATE_BIT(IP_CT_RELATED)`.
const ESTABLISHED_OR_RELATED: u32 = (1 << 1) | (1 << 2);
/// The bit `NF_CT_STATE_BIT(IP_CT_NEW)`.
const NEW: u32 = 1 << 3;
/// The chain that drops IPv6 packets of pods whose address is outside the ruleset's range.
const UNCOVERED_IPV6: &str = "uncovered_ipv6";
const JUDGE_RESTRICTED: &str = "judge_restricted";
const JUDGE: &str = "judge";
const JUDGE_TO_NODE: &str = "judge_to_node";
const JUDGE_PASSED_ON: &str = "judge_passed_on";
const VERDICT: &str = "apply_policies";
const NOTE_UNTRACKED: &str = "note_untracked";

/// Returns the fixed chains of the table `inet`, without those for domain names.
pub(super) fn inet_chains(ruleset: &Ruleset) -> Vec<Chain> {
    let families = families(ruleset);
    let mut chains = base_chains(ruleset);
    chains.extend([
        Chain { name: JUDGE_RESTRICTED.into(), hook: None, rules: of_restricted_pods(families, JUDGE) },
        judge(families),
        judge_to_node(),
        judge_passed_on(),
        verdict(families),
        count_and_deny(Direction::Egress, families),
        count_and_deny(Direction::Ingress, families),
        drop_uncovered_ipv6(ruleset),
        note_untracked(ruleset),
        // No packet comes here. The kernel reserves room for labels only while a rule sets them.
        Chain { name: "reserve_labels".into(), hook: None, rules: vec![Rule::new().set_labels(FORBIDDEN)] },
    ]);
    chains.extend(flow_counters::chains(families, Packets::Dropped));
    chains
}

/// Returns the base chains. While no policy applies to a pod of the node, they have no rules for policies.
pub(super) fn base_chains(ruleset: &Ruleset) -> Vec<Chain> {
    let families = families(ruleset);
    let note_untracked = flow_counters::untracked().verdict(jump(NOTE_UNTRACKED));
    let mut forward = vec![note_untracked.clone()];
    let (mut input, mut local_servers, mut output) = (Vec::new(), Vec::new(), Vec::new());
    if ruleset.restricts_pods() {
        let uncovered = Rule::new().ipv6().verdict(jump(UNCOVERED_IPV6));
        forward = vec![
            uncovered.clone(),
            forbidden_connection().goto(JUDGE_RESTRICTED),
            open_connection().accept(),
            note_untracked,
            Rule::new().goto(JUDGE_RESTRICTED),
        ];
        input.push(uncovered);
        for &family in families {
            input.push(restricted(family, family.source()).goto(JUDGE_TO_NODE));
            local_servers.push(restricted(family, family.source()).goto(JUDGE));
        }
        output = of_restricted_pods(families, JUDGE_PASSED_ON);
    }
    vec![
        packet_path::POLICIES.chain(forward),
        packet_path::POLICIES_TO_NODE.chain(input),
        packet_path::POLICIES_OF_LOCAL_SERVERS.chain(local_servers),
        packet_path::POLICIES_AFTER_IPVS.chain(output),
    ]
}

/// Matches the packets that have the address of a restricted pod at this `end`.
fn restricted(family: IpFamily, end: Field) -> Rule {
    Rule::new().ip(family).within([end.clone(), end], &set_name(ITSELF, family))
}

/// Returns the rules that lead the packets from and to restricted pods to a chain.
fn of_restricted_pods(families: &[IpFamily], chain: &str) -> Vec<Rule> {
    let both_ends =
        |&family: &IpFamily| [family.source(), family.destination()].map(|end| restricted(family, end));
    families.iter().flat_map(both_ends).map(|rule| rule.goto(chain)).collect()
}

/// Returns the chain that accepts or drops a packet of a restricted pod.
fn judge(families: &[IpFamily]) -> Chain {
    let mut rules = vec![forbidden_connection().drop(), Rule::new().verdict(jump(VERDICT))];
    // When the table is deleted, recent kernels empty its maps while packets still pass its rules. The policies then allow a packet
    // by mistake, but these maps are empty too. No gate stops a packet to another network that is past the one at the bridge.
    for &family in families {
        for end in [family.source(), family.destination()] {
            rules.push(Rule::new().ip(family).map(end, &set_name(ALLOWED, family)));
        }
    }
    rules.push(Rule::new().drop());
    Chain { name: JUDGE.into(), hook: None, rules }
}

/// Returns the chain for packets in the hook `input`. IPVS may still change the destination of a new connection, so a later
/// chain judges that. Untracked and invalid packets skip `local_servers`, which is a nat chain.
fn judge_to_node() -> Chain {
    let new_connection = with_ports().differs(Field::CONNECTION_STATE.masked(NEW.to_ne_bytes()), [0; 4]);
    let rules = vec![
        forbidden_connection().drop(),
        open_connection().accept(),
        new_connection.accept(),
        Rule::new().goto(JUDGE),
    ];
    Chain { name: JUDGE_TO_NODE.into(), hook: None, rules }
}

/// Returns the chain for packets in the hook `output`. It spares those from the node's own addresses, such as the
/// kubelet's probes.
fn judge_passed_on() -> Chain {
    let passed_on = with_ports().differs(Field::SOURCE_TYPE, RTN_LOCAL.to_ne_bytes());
    let rules = vec![forbidden_connection().drop(), open_connection().accept(), passed_on.goto(JUDGE)];
    Chain { name: JUDGE_PASSED_ON.into(), hook: None, rules }
}

/// Matches the protocols that have ports, which are also those of Services.
fn with_ports() -> Rule {
    Rule::new().within([Field::PROTOCOL], PROTOCOLS_WITH_PORTS)
}

/// Returns the chain that applies the policies of both ends to a connection's first packet. An allowed packet returns.
fn verdict(families: &[IpFamily]) -> Chain {
    let mut rules = Vec::new();
    for &family in families {
        if family == IpFamily::V6 {
            // A pod may always find its gateway, as it may with ARP.
            let solicitation = Rule::new().ipv6().icmpv6(Icmpv6::NeighbourSolicitation);
            let unicast = solicitation.clone().equals(Field::PACKET_TYPE, [PACKET_HOST]);
            rules.push(solicitation.differs(Field::PACKET_TYPE, [PACKET_HOST]).verdict(Verdict::Return));
            rules.push(
                unicast.equals(Field::DESTINATION_TYPE, RTN_LOCAL.to_ne_bytes()).verdict(Verdict::Return),
            );
        }
        rules.push(jump_to_sender(family));
        rules.push(Rule::new().ip(family).map(family.destination(), &set_name(INGRESS, family)));
    }
    Chain { name: VERDICT.into(), hook: None, rules }
}

/// Matches the packets of a connection that a change of the policies has forbidden.
fn forbidden_connection() -> Rule {
    Rule::new().differs(Field::CONNECTION_LABELS.masked(FORBIDDEN), [0; 16])
}

/// Matches all packets of a connection except the first.
fn open_connection() -> Rule {
    Rule::new().differs(Field::CONNECTION_STATE.masked(ESTABLISHED_OR_RELATED.to_ne_bytes()), [0; 4])
}

fn jump(chain: &str) -> Verdict {
    Verdict::Jump(chain.to_owned())
}

/// Returns the chain [`deny_chain`], which first counts the connection for the flow log.
fn count_and_deny(direction: Direction, families: &[IpFamily]) -> Chain {
    let mut chain = list_and_drop(direction, families);
    chain.rules.insert(0, Rule::new().verdict(Verdict::Jump(flow_counters::CHAIN.to_owned())));
    chain
}

/// Returns the chain that lists the pods with untracked packets, which the flow log misses.
fn note_untracked(ruleset: &Ruleset) -> Chain {
    let padded_bridge = padded_name(ruleset.names.bridge);
    let from_pod =
        Rule::new().equals(Field::INPUT_NAME, padded_bridge).equals(Field::PACKET_TYPE, [PACKET_HOST]);
    let to_pod = Rule::new().has_prefix(Field::OUTPUT_NAME, ruleset.names.port_prefix);
    let mut rules = Vec::new();
    for &family in families(ruleset) {
        let set = CounterSet::Untracked.name(family);
        rules.push(from_pod.clone().ip(family).add_to_set([family.source()], &set));
        rules.push(to_pod.clone().ip(family).add_to_set([family.destination()], &set));
    }
    Chain { name: NOTE_UNTRACKED.into(), hook: None, rules }
}

/// Pads the name of a device with zeros. A comparison without them would match every name that begins with
/// it. A name that is too long for a device is cut. It then lacks the final zero, and matches no device.
pub(super) fn padded_name(device: &str) -> Vec<u8> {
    let mut name = device.as_bytes().to_vec();
    name.resize(IFNAMSIZ, 0);
    name
}

/// Returns the rule that sends a packet to the chain of its sender's policies.
pub(super) fn jump_to_sender(family: IpFamily) -> Rule {
    Rule::new().ip(family).map(family.source(), &set_name(EGRESS, family))
}

/// Returns the chain that drops IPv6 packets from and to the bridge, unless the pod's address is in the
/// ruleset's range.
///
/// The maps have only addresses in that range, so other addresses would escape all policies. The
/// anti-spoofing filter at the pod's port normally drops such packets first. But it is in another table,
/// which keeps an earlier IPv6 prefix if the kernel refuses a change. Only IPv6 packets jump to this chain.
fn drop_uncovered_ipv6(ruleset: &Ruleset) -> Chain {
    let mut rules = Vec::new();
    if ruleset.multicast_range.is_some() {
        // With br_netfilter, multicast (ff00::/8) comes here after the table for multicast has judged it.
        let (field, groups) = Field::IPV6_DESTINATION.leading(&[0xff], 8);
        rules.push(Rule::new().ipv6().equals(field, groups).verdict(Verdict::Return));
    }
    let padded_bridge = padded_name(ruleset.names.bridge);
    let pod_ends = [(Field::INPUT_NAME, Field::IPV6_SOURCE), (Field::OUTPUT_NAME, Field::IPV6_DESTINATION)];
    for (device, address) in pod_ends {
        let mut rule = Rule::new().equals(device, &padded_bridge);
        if let Some(range) = ruleset.ipv6 {
            let (field, prefix) = ipv6_prefix(address, range);
            rule = rule.ipv6().differs(field, prefix);
        }
        rules.push(rule.drop());
    }
    Chain { name: UNCOVERED_IPV6.into(), hook: None, rules }
}

/// Returns the leading bits of the field `address`, and the value that they have in the addresses of pods.
pub(super) fn ipv6_prefix(address: Field, range: Ipv6Range) -> (Field, Vec<u8>) {
    address.leading(&octets(range.cidr().first()), range.cidr().prefix())
}

/// Returns the chain [`deny_chain`], which adds the connection to [`denials_set`] and drops the packet.
pub(super) fn list_and_drop(direction: Direction, families: &[IpFamily]) -> Chain {
    let mut rules = Vec::new();
    for &family in families {
        let denials = set_name(denials_set(direction), family);
        let key = |port| [family.source(), family.destination(), Field::PROTOCOL, port];
        rules.push(with_ports().ip(family).add_to_set(key(PORT), &denials).drop());
        rules.push(Rule::new().ip(family).add_to_set(key(Field::NO_PORT), &denials).drop());
    }
    // If the set is full, the rules above end before their verdict.
    rules.push(Rule::new().drop());
    Chain { name: deny_chain(direction).into(), hook: None, rules }
}
