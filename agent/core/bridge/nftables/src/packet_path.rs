//! The map of a packet's path through a node: every hook, priority, mark bit, queue, routing rule and routing table
//! that weave uses. All other code takes these values from here.
//!
//! [`STAGES`] has the base chains in the order in which a packet meets them, and [`EXIT_RULES`] the routing rules,
//! which apply after the hook `prerouting`. A test writes docs/development/packet-path.md from these lists.
//!
//! The kernel runs all chains of the type `nat` together, for a connection's first packet only: at priority -100 in
//! `prerouting` and `output`, and at 100 in `input` and `postrouting`. Their own priorities only order them among
//! each other, and the first translation ends that run.

use std::borrow::Cow;
use std::ops::Range;

use crate::Hook::{Forward, Input, Output, Postrouting, Prerouting};
use crate::TableFamily::{Bridge, Inet};
use crate::uapi::{NF_IP_PRI_NAT_DST as DSTNAT, NF_IP_PRI_NAT_SRC as SRCNAT, NF_IP_PRI_RAW as RAW};
use crate::{BaseHook, Chain, Rule, TableFamily};

/// The table for the overlay. Its twin in the family `bridge` is the anti-spoofing filter.
pub const TABLE: &str = "weave";
/// The table for network policies. Its twin in the family `bridge` applies them to multicast.
pub const POLICY_TABLE: &str = "weave_policy";
/// The table that tags packets for the gates. Its twin in the family `bridge` does so for those from pods.
pub const GATES_TABLE: &str = "weave_gates";
/// The table that delays the first packets of containers.
pub const HOLD_TABLE: &str = "weave_hold";
/// The table with the host ports of pods.
pub const PORTS_TABLE: &str = "weave_ports";
/// The table that marks the packets of routes through other nodes.
pub const ROUTES_TABLE: &str = "weave_routes";
/// The table that keeps a host from becoming a router.
pub const TRANSIT_TABLE: &str = "weave_transit";
/// The temporary table with which the agent tests other firewalls.
pub const PROBE_TABLE: &str = "weave_probe";
/// Like [`PROBE_TABLE`], for `weave check`.
pub const CHECK_TABLE: &str = "weave_check";
/// Like [`PROBE_TABLE`], for `weave doctor`.
pub const DOCTOR_TABLE: &str = "weave_doctor";
/// The temporary table of `weave trace`. Its family is that of the traced packet.
pub const TRACE_TABLE: &str = "weave_trace";

/// The position of a base chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct Stage {
    pub table_family: TableFamily,
    pub table: &'static str,
    pub name: &'static str,
    pub hook: BaseHook,
    /// What the chain does, and why it has this position.
    pub reason: &'static str,
}

impl Stage {
    /// Returns the base chain with these rules.
    pub const fn chain(&self, rules: Vec<Rule>) -> Chain {
        Chain { name: Cow::Borrowed(self.name), hook: Some(self.hook), rules }
    }
}

/// Defines a constant for each stage, and [`STAGES`], so that no stage is missing from that list.
macro_rules! stages {
    ($($id:ident: $family:ident $table:ident $name:literal, $kind:ident($hook:ident, $priority:expr), $reason:literal;)+) => {
        $(
            #[doc = $reason]
            pub const $id: Stage = Stage {
                table_family: $family,
                table: $table,
                name: $name,
                hook: BaseHook::$kind($hook, $priority),
                reason: $reason,
            };
        )+
        /// All base chains, in the order in which a packet meets them.
        pub const STAGES: &[Stage] = &[$($id),+];
    };
}

stages! {
    GUARD: Bridge TABLE "prerouting", filter(Prerouting, -250),
        "Accepts from a pod only its own addresses, before br_netfilter passes the frame to the IP hooks.";
    GUARD_INPUT: Bridge TABLE "input", filter(Input, -250),
        "Decides which multicast reaches the node.";
    TAG_FROM_PODS: Bridge GATES_TABLE "from_pods", filter(Input, i32::MAX - 1),
        "Tags the packets of pods for the gate at the bridge. It is last, so that no other program sees or changes the tag.";
    GUARD_FORWARD: Bridge TABLE "forward", filter(Forward, -250),
        "Drops frames from unknown ports to pods, and decides which nodes get a copy of multicast.";
    MULTICAST_POLICIES: Bridge POLICY_TABLE "forward", filter(Forward, -200),
        "Applies policies to each copy of multicast, after the guard and before br_netfilter.";
    GUARD_OUTPUT: Bridge TABLE "output", filter(Output, -250),
        "Decides which nodes get a copy of the node's own multicast.";

    TRACE_ARRIVING: Inet TRACE_TABLE "prerouting", filter(Prerouting, -10_000),
        "Selects the packet of `weave trace` before all other programs, whose priorities lie between -450 and 300.";
    PROBE_ARRIVING: Inet PROBE_TABLE "early_prerouting", filter(Prerouting, -500),
        "Counts test packets before other firewalls.";
    FROM_EXIT_NODES: Inet ROUTES_TABLE "arrive", filter(Prerouting, RAW - 1),
        "Marks packets from tunnels that have an outside address, so that the next chain accepts them.";
    SOURCE_CHECK: Inet TABLE "prerouting", filter(Prerouting, RAW),
        "Accepts VXLAN only from peers, and checks each source address. It precedes connection tracking, which VXLAN skips.";
    HOLD: Inet HOLD_TABLE "prerouting", filter(Prerouting, -260),
        "Delays a new container's first packets, before its DNS questions are read and its connections are tracked.";
    DNS_QUESTIONS: Inet POLICY_TABLE "dns_questions", filter(Prerouting, -250),
        "Shows DNS questions to the agent for FQDN policies, before a Service's address is translated.";
    BEFORE_DNAT: Inet TABLE "before_dnat", nat(Prerouting, DSTNAT - 10),
        "Closes 127.0.0.0/8, and leads to the DNS server and to containers' extra addresses. It must see the original destination.";
    HOST_PORTS: Inet PORTS_TABLE "arriving", nat(Prerouting, DSTNAT - 1),
        "Leads host ports to containers, before the rules that a removed `portmap` has left.";
    HOST_PORTS_IN_CLUSTER: Inet PORTS_TABLE "arriving", nat(Prerouting, DSTNAT + 1),
        "The same in Kubernetes, after kube-proxy, so that a Service keeps its port.";
    CHOOSE_ROUTE: Inet ROUTES_TABLE "classify", filter(Prerouting, DSTNAT + 20),
        "Marks packets for their exit node. It follows DNAT, so that it sees the real destination.";
    PROBE_ARRIVED: Inet PROBE_TABLE "late_prerouting", filter(Prerouting, i32::MAX - 3),
        "Counts test packets after other firewalls.";

    TRACE_INPUT: Inet TRACE_TABLE "input", filter(Input, -10_000),
        "Selects the reply to a masqueraded packet, which has its real destination only now.";
    POLICIES_TO_NODE: Inet POLICY_TABLE "input", filter(Input, -600),
        "Applies egress policies to the packets for the node that `local_servers` does not see.";
    PROBE_INPUT: Inet PROBE_TABLE "early_input", filter(Input, -500),
        "Counts test packets before other firewalls.";
    UNCOVERED_IPV6_INPUT: Inet POLICY_TABLE "closed_input", filter(Input, 0),
        "Drops a new IPv6 pod CIDR until the policies cover it.";
    OWN_PROGRAMS: Inet TABLE "own_programs", filter(Input, SRCNAT - 30),
        "Closes the node's addresses in the pod CIDR to other hosts, and a host's own programs to the containers of other nodes \
         until `weave expose`. It precedes the flow log.";
    PROBE_DELIVERED: Inet PROBE_TABLE "late_input", filter(Input, SRCNAT - 1),
        "Counts and drops test packets after other firewalls, and before the flow log would count them.";
    POLICIES_OF_LOCAL_SERVERS: Inet POLICY_TABLE "local_servers", nat(Input, SRCNAT - 25),
        "Applies egress policies to connections to the node. It follows IPVS, which chooses a Service's backend at priority 99.";
    OWN_PORTS: Inet TABLE "input", nat(Input, SRCNAT - 20),
        "Closes the agent's ports to pods. It follows DNAT, so no Service leads there.";
    COUNT_TO_NODE: Inet TABLE "count_to_node", nat(Input, SRCNAT - 15),
        "Counts the connections that have passed for the flow log.";
    TRACE_DELIVERED: Inet TRACE_TABLE "delivered", filter(Input, 10_000),
        "Shows that a traced packet has passed all programs.";
    TO_DNS_PORT: Inet TABLE "dns_port", filter(Input, i32::MAX - 1),
        "Gives DNS queries the port at which the agent listens. It is last, so that all other chains see port 53.";

    TRACE_FORWARD: Inet TRACE_TABLE "forward", filter(Forward, -10_000),
        "Selects the reply to a masqueraded packet, which has its real destination only now.";
    CLOSED_NODE: Inet TABLE "forward", filter(Forward, -700),
        "Drops what other hosts route to the pod CIDR, except to published ports and Services. A gateway drops only what is for \
         a port of a node.";
    POLICIES: Inet POLICY_TABLE "forward", filter(Forward, -600),
        "Applies the policies of both ends, after DNAT and before other firewalls. It also notes untracked packets.";
    PROBE_FORWARD: Inet PROBE_TABLE "early_forward", filter(Forward, -500),
        "Counts test packets before other firewalls.";
    TRANSIT: Inet TRANSIT_TABLE "forward", filter(Forward, -400),
        "Drops what the host forwards only because pods need forwarding, before other firewalls can see it.";
    UNCOVERED_IPV6_FORWARD: Inet POLICY_TABLE "closed_forward", filter(Forward, 0),
        "Drops a new IPv6 pod CIDR until the policies cover it.";
    PROBE_FORWARDED: Inet PROBE_TABLE "late_forward", filter(Forward, i32::MAX - 3),
        "Counts test packets after other firewalls, and drops those to other networks.";
    TAG_FORWARDED: Inet GATES_TABLE "to_pods", filter(Forward, i32::MAX - 1),
        "Tags the packets to pods for the gate on their route. It is last, so that no other program sees or changes the tag.";

    TRACE_OUTPUT: Inet TRACE_TABLE "output", filter(Output, -10_000),
        "Selects a traced packet that the node sends.";
    DNS_HEARTBEATS: Inet POLICY_TABLE "dns_heartbeats", filter(Output, -350),
        "Notes that the agent still reads DNS packets, before another firewall can drop its heartbeat.";
    FROM_NODE: Inet TABLE "output", filter(Output, RAW + 1),
        "Exempts VXLAN from connection tracking, and gives DNS responses port 53 before it. It follows other programs' exemptions, which the flow log must see.";
    DNS_OF_NODE: Inet TABLE "dns_of_node", nat(Output, DSTNAT - 5),
        "Leads the node's queries to its DNS server, before a container that publishes port 53 can get them.";
    TRANSLATE_FOR_NODE: Inet TABLE "translate_for_node", nat(Output, DSTNAT - 4),
        "Leads to containers' extra addresses, before other programs translate.";
    HOST_PORTS_FROM_NODE: Inet PORTS_TABLE "from_node", nat(Output, DSTNAT - 1),
        "Leads the node's own connections to host ports.";
    HOST_PORTS_FROM_NODE_IN_CLUSTER: Inet PORTS_TABLE "from_node", nat(Output, DSTNAT + 1),
        "The same in Kubernetes, after kube-proxy.";
    POLICIES_AFTER_IPVS: Inet POLICY_TABLE "output", filter(Output, i32::MAX - 2),
        "Applies the policies of both ends to the packets that IPVS passes on, which skip the hook `forward`.";
    TAG_AFTER_IPVS: Inet GATES_TABLE "after_ipvs", filter(Output, i32::MAX - 1),
        "Tags those packets for the gate of their pod.";

    PROBE_LEAVING: Inet PROBE_TABLE "early_postrouting", filter(Postrouting, -500),
        "Counts test packets before other firewalls.";
    TO_EXIT_NODES: Inet ROUTES_TABLE "leave", filter(Postrouting, RAW - 1),
        "Drops routed packets that would leave outside a tunnel, and clears the mark, which VXLAN would inherit. \
         On an exit node, it keeps the packets for a lost network from the default gateway.";
    CONTAINMENT: Inet TABLE "postrouting", filter(Postrouting, RAW),
        "Drops packets for pods that would leave outside the overlay. Only this hook knows the final route.";
    NEW_CONNECTIONS: Inet TABLE "new_connections", nat(Postrouting, SRCNAT - 15),
        "Closes other agents' ports to pods, and counts connections for the flow log. It then gives outside clients the node's \
         overlay address, before kube-proxy can masquerade them with another.";
    KEEP_SOURCE: Inet ROUTES_TABLE "keep_source", nat(Postrouting, SRCNAT - 12),
        "Keeps all later chains from masquerading a routed connection, because its exit node does that.";
    HOST_PORT_CLIENTS: Inet PORTS_TABLE "to_pod", nat(Postrouting, SRCNAT + 1),
        "Masquerades the clients of host ports to which a pod could not reply, unless an earlier chain has.";
    EXIT_SOURCE: Inet ROUTES_TABLE "exit_source", nat(Postrouting, SRCNAT + 9),
        "Gives the packets that an exit node forwards the source address of its own route, which masquerading would ignore.";
    MASQUERADE: Inet TABLE "out_of_overlay", nat(Postrouting, SRCNAT + 10),
        "Masquerades packets to other networks. It follows the operator's own rules, so these take precedence.";
    DNS_ANSWERS: Inet POLICY_TABLE "dns_answers", filter(Postrouting, 300),
        "Shows DNS answers to the agent, after their source is again the address that the pod has asked.";
    TRACE_LEFT: Inet TRACE_TABLE "left", filter(Postrouting, 10_000),
        "Shows that a traced packet has passed all programs.";
    PROBE_LEFT: Inet PROBE_TABLE "late_postrouting", filter(Postrouting, i32::MAX - 3),
        "Counts and drops test packets after other firewalls, and before connection tracking would keep an entry for them.";
}

/// Bits of a mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct MarkBits {
    pub mask: u32,
    pub purpose: &'static str,
}

/// The bits that lead a packet to an exit node.
pub const ROUTE_MARK: MarkBits = MarkBits {
    mask: 0x7f00_0000,
    purpose: "Chooses the exit node. These bits avoid those of kube-proxy, `portmap`, netavark and Tailscale.",
};
/// kube-proxy's bit (`--iptables-masquerade-bit`).
pub const KUBE_PROXY_MARK: MarkBits =
    MarkBits { mask: 0x4000, purpose: "kube-proxy's request to masquerade, which weave only reads." };
/// The bit of `portmap` and netavark.
pub const PORTMAP_MARK: MarkBits =
    MarkBits { mask: 0x2000, purpose: "The same request of `portmap` and netavark." };
/// The bits of a packet's mark that weave sets or knows.
pub const PACKET_MARKS: &[MarkBits] = &[ROUTE_MARK, KUBE_PROXY_MARK, PORTMAP_MARK];

/// The packet priority (`meta priority`) for which the gates ask. Where no gate removes it, it means "best effort", because
/// its last four bits are zero.
pub const GATE_TAG: u32 = 0xea7e_00a0;

/// The only bit of a connection's mark that weave sets.
pub const ROUTED_CONNECTION: MarkBits =
    MarkBits { mask: 0x4000_0000, purpose: "A route through an exit node applies to the connection." };
/// The conntrack label of open connections that a change of the policies has forbidden. It is the highest one,
/// because other programs use labels from 0 upwards.
pub const FORBIDDEN_LABEL: u32 = 127;

/// The netfilter queue of [`DNS_QUESTIONS`] and [`DNS_ANSWERS`].
pub const DNS_QUEUE: u16 = 6783;
/// The netfilter queue of [`HOLD`].
pub const HOLD_QUEUE: u16 = 6784;

/// Routing rules that follow some bits of the packet's mark, with their routing tables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleGroup {
    /// The bits. Only the rules of this group compare them.
    pub mask: u32,
    /// The numbers of its tables.
    pub tables: Range<u32>,
    /// The numbers of further tables, which exist only while a pod of the node needs them.
    pub pod_tables: Range<u32>,
}

/// The rules for routes through other nodes. Each value of the mark has a table, and so has each set of routes that a
/// namespace can have.
pub const EXIT_RULES: RuleGroup =
    RuleGroup { mask: ROUTE_MARK.mask, tables: 8700..8828, pod_tables: 87_000..89_100 };
/// The rules that release 0.7.0 leaves in the kernel. They discard packets without its marks.
pub const OBSOLETE_RULES: RuleGroup = RuleGroup { mask: 0x8080_0000, tables: 8830..8833, pod_tables: 0..0 };
/// The lowest priority of the agent's routing rules. The kernel puts a new rule without a priority just before the first
/// one, down to priority 0, where it puts it last. So the two rules of wg-quick keep their order only with two free priorities.
pub const LOWEST_RULE_PRIORITY: u32 = 2;

/// Inside a pod with several networks, the priority of the rule for each interface's source address.
pub const POD_RULE_PRIORITY: u32 = 6784;
/// The routing table of such an interface has this number plus the interface's index. Operators and other plugins use
/// much lower numbers.
pub const FIRST_POD_TABLE: u32 = 678_400;

#[cfg(test)]
mod tests;
