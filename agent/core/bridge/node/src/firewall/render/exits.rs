//! The table `inet weave_routes`, which marks the packets of routes through other nodes. It exists only in a mesh with
//! routes. `net::exits` has the routing rules that follow these marks.
//!
//! | chain | on the node of | purpose |
//! |---|---|---|
//! | `from_pod` | the pod | marks each packet to a destination of the pod's routes: for an exit node, as refused, or as direct |
//! | `other_network` | the pod | refuses what a container sends around its routes, by a second interface |
//! | `keep_source` | the pod | prevents masquerading, which is left to the exit node |
//! | `leave` | the pod | drops routed packets that would leave outside a tunnel |
//! | `from_exit` | the pod | accepts outside source addresses only in replies to routed connections |
//! | `served` | the exit | admits packets to the destinations of its routes |
//! | `answer_probe` | the exit | confirms these destinations in pings, so it needs no running agent |
//! | `guard_uplinks` | the exit | keeps the packets for a lost network from the default gateway |
//! | `exit_source` | the exit | gives packets the source address of the node's own route |
//!
//! Each packet is judged by the present routes, so a change also applies to open connections.

mod exit_node;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use weave_exit_routes::forwarding::{NextHop, Selection};
use weave_exit_routes::{MAX_ROUTES, UNROUTED};
use weave_nftables::flow_counters::{self, TEST_MAC, set_name};
use weave_nftables::uapi::RTN_LOCAL;
use weave_nftables::{
    Chain, Element, Field, FilledTable, IpFamily, KeyField, Layer, Rule, Set, Table, TableFamily, Verdict,
    octets, packet_path,
};
use weave_proto::routes::{Destination, Route};
use weave_proto::{Cidr, PeerName};

use super::common::{
    COUNT_LEAVING, DESTINATION_PORT, FRAME_FROM, FixedChain, ICMP_TYPE, TUNNEL_PREFIX, chain,
    differs_network, equals_network, from_ethernet, is_reply, prepend, prepend_if_present, rule, with_dnat,
};
use super::inputs::{PodFamily, SkeletonInputs};
use crate::firewall::elements::{ROUTES_TABLE, device};
use crate::firewall::exit_probe;
use crate::firewall::hook_counters::outside_address;
use crate::spec::RoutesSpec;

/// The bit in the mark of a connection that a route applies to.
pub(crate) const ROUTED_CONNECTION: u32 = packet_path::ROUTED_CONNECTION.mask;
/// The bridge on which Docker gives a container a second interface if Docker itself publishes its ports.
const DOCKER_GATEWAY_BRIDGE: &str = "docker_gwbridge";
/// The flag in the state of a connection's first packet: `NF_CT_STATE_BIT(IP_CT_NEW)`.
const NEW_CONNECTION: [u8; 4] = 8_u32.to_ne_bytes();
const ORIGINAL: [u8; 1] = [0];
const DNS_PORT: u16 = 53;

/// Maps from a pod's address, and from the MAC address of a second interface, to the chain with the pod's routes.
const PODS: &str = "pods";
const INTERFACES: &str = "interfaces";
/// The keys of [`INTERFACES`]. Older kernels cannot use a map as a set.
const INTERFACE_MACS: &str = "interface_macs";
/// The bridges on which a starting container may have a second interface that is not known yet.
const UNCHECKED_BRIDGES: &str = "unchecked_bridges";
/// The second interfaces whose packets were refused recently, each with the destination. Rules fill it.
pub(crate) const REFUSED: &str = "refused";
const MAX_REFUSED: u32 = 1024;
const REFUSED_LIFETIME: Duration = Duration::from_secs(600);
const NODES: &str = "nodes";
const RESOLVERS: &str = "resolvers";
/// The MAC addresses of all exit nodes.
const EXITS: &str = "exits";
const UNKNOWN_POD: &str = "unknown_pod";
const UNROUTED_CHAIN: &str = "unrouted";
/// The counters of the packets that pods send by each route, in the order of the routes.
pub(crate) static ROUTE_COUNTERS: LazyLock<Vec<String>> =
    LazyLock::new(|| (0..MAX_ROUTES).map(|position| format!("route_{position}")).collect());

/// The agent's part of a packet's mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Mark(pub(crate) u8);

impl Mark {
    pub(crate) const MASK: u32 = packet_path::ROUTE_MARK.mask;
    const SHIFT: u32 = Self::MASK.trailing_zeros();

    /// No rule has judged the packet, or no route of its pod leads to its destination.
    pub(crate) const NONE: Self = Self(0);
    /// The packet may leave by the node's own routes.
    pub(crate) const DIRECT: Self = Self(1);
    pub(crate) const REFUSED: Self = Self(2);
    /// The packet comes from an exit node, so it may have an outside source address.
    pub(crate) const FROM_EXIT: Self = Self(3);
    /// The exit nodes in use have this mark and the following ones.
    pub(crate) const FIRST_EXIT: Self = Self(4);
    /// This node is the exit node of its own pod's packet. No exit node has this mark or a higher one.
    pub(crate) const LOCAL_EXIT: Self = Self(127);

    pub(crate) const fn bits(self) -> u32 {
        (self.0 as u32) << Self::SHIFT
    }

    fn field() -> Field {
        Field::MARK.masked(Self::MASK.to_ne_bytes())
    }

    fn matches(self, rule: Rule) -> Rule {
        rule.equals(Self::field(), self.bits().to_ne_bytes())
    }

    pub(super) fn differs(self, rule: Rule) -> Rule {
        rule.differs(Self::field(), self.bits().to_ne_bytes())
    }

    fn set(self, rule: Rule) -> Rule {
        rule.set_mark(Self::MASK, self.bits())
    }
}

/// Extends the table `inet weave`, which must let the marked packets pass.
pub(super) fn extend(table: &mut Table) {
    prepend(table, FixedChain::FromTunnel, [Mark::FROM_EXIT.matches(rule()).accept()]);
    // The flow log would leave a connection into a tunnel to the other node, which does not know the pod.
    prepend_if_present(table, COUNT_LEAVING, [routed(rule()).goto(flow_counters::CHAIN)]);
}

/// An exit node that is in use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MarkedExit {
    pub(crate) mark: Mark,
    /// The tunnel device that leads to it. `None` without a path.
    pub(crate) device: Option<&'static str>,
}

/// Returns the table.
pub(crate) fn routes_table(
    inputs: &SkeletonInputs,
    spec: &RoutesSpec,
    exits: &BTreeMap<PeerName, MarkedExit>,
) -> FilledTable {
    let builder = Builder { inputs, families: inputs.families(), spec, exits };
    let (mut sets, elements): (Vec<_>, Vec<_>) = builder.sets().into_iter().unzip();
    let elements = sets.iter().map(|set| set.name.to_string()).zip(elements).collect();
    for &PodFamily { ip, .. } in &builder.families {
        let set = Set::new(set_name(REFUSED, ip), vec![KeyField::Mac, KeyField::address(ip)]);
        sets.push(Set { size: Some(MAX_REFUSED), lifetime: Some(REFUSED_LIFETIME), ..set });
    }
    let mut chains = builder.arriving_chains();
    chains.extend(builder.classifying_chains());
    chains.extend(builder.leaving_chains());
    chains.extend(builder.source_chains());
    let counters = ROUTE_COUNTERS.iter().take(spec.forwarding.routes.len()).map(String::as_str).collect();
    let skeleton = Table { table_family: TableFamily::Inet, name: ROUTES_TABLE, counters, sets, chains };
    FilledTable { skeleton, elements }
}

struct Builder<'a> {
    inputs: &'a SkeletonInputs,
    families: Vec<PodFamily>,
    spec: &'a RoutesSpec,
    exits: &'a BTreeMap<PeerName, MarkedExit>,
}

impl Builder<'_> {
    fn sets(&self) -> Vec<(Set, BTreeSet<Element>)> {
        let RoutesSpec { forwarding, second_interfaces, nodes, resolvers, has_starting_container, .. } =
            self.spec;
        let entry = |key, selection: &Option<Selection>| Element {
            verdict: Some(Verdict::Goto(chain_name(*selection))),
            ..Element::new(key)
        };
        let interfaces = second_interfaces.iter().map(|(mac, selection)| entry(mac.0.to_vec(), selection));
        let macs = second_interfaces.keys().map(|mac| Element::new(mac.0.to_vec()));
        let exits = forwarding.exits().into_iter().map(|exit| Element::new(exit.mac().to_vec()));
        let bridge = has_starting_container.then(|| Element::new(device(DOCKER_GATEWAY_BRIDGE).to_vec()));
        let mut sets = vec![
            (Set::verdict_map(INTERFACES, vec![KeyField::Mac]), interfaces.collect()),
            (Set::new(INTERFACE_MACS, vec![KeyField::Mac]), macs.collect()),
            (Set::new(EXITS, vec![KeyField::Mac]), exits.collect()),
            (Set::new(UNCHECKED_BRIDGES, vec![KeyField::Device]), bridge.into_iter().collect()),
        ];

        for &PodFamily { ip, .. } in &self.families {
            let key = vec![KeyField::address(ip)];
            let pods = forwarding.pods.iter().filter(|(address, _)| IpFamily::of(**address) == ip);
            let pods = pods.map(|(&address, selection)| entry(octets(address), selection));
            sets.push((Set::verdict_map(set_name(PODS, ip), key.clone()), pods.collect()));
            for (name, addresses) in [(NODES, nodes), (RESOLVERS, resolvers)] {
                let addresses = addresses.iter().filter(|&&address| IpFamily::of(address) == ip);
                let elements = addresses.map(|&address| Element::new(octets(address)));
                sets.push((Set::new(set_name(name, ip), key.clone()), elements.collect()));
            }
        }
        sets
    }

    /// Returns the chains that mark packets from tunnels, just before `inet weave` checks their addresses.
    fn arriving_chains(&self) -> Vec<Chain> {
        let mut from_tunnel = Vec::new();
        if let Some(own) = self.inputs.address {
            let ping = rule().ipv4().icmp().equals(ICMP_TYPE, [exit_probe::ECHO_REQUEST]);
            let probe = ping.equals(Field::IPV4_DESTINATION, octets(own));
            from_tunnel
                .push(probe_equals(probe, exit_probe::MAGIC_AT, &exit_probe::MAGIC).goto("answer_probe"));
        }
        for family in &self.families {
            let to_outside =
                differs_network(family.sent_from_range(rule()), family.ip.destination(), family.range);
            from_tunnel.push(to_outside.goto("served"));
            from_tunnel.push(family.sent_from_range(rule()).accept());
        }
        // The data plane has checked the sender of an encrypted packet.
        let from_exit = from_ethernet(rule()).within([FRAME_FROM], EXITS);
        from_tunnel.push(Mark::FROM_EXIT.set(from_exit));

        vec![
            packet_path::FROM_EXIT_NODES.chain(vec![from_any_tunnel().goto("from_tunnel")]),
            chain("from_tunnel", from_tunnel),
            chain("answer_probe", self.answering_rules()),
            chain("served", self.served_rules()),
        ]
    }

    /// Returns the chains that mark packets for routing. They come after DNAT, so they see the real destination.
    fn classifying_chains(&self) -> Vec<Chain> {
        let mut classify: Vec<_> = self
            .families
            .iter()
            .map(|family| family.sent_to_range(family.sent_from_range(rule())).accept())
            .collect();
        let is_new = rule().differs(Field::CONNECTION_STATE.masked(NEW_CONNECTION), [0; 4]);
        classify.extend([
            self.on_bridge().goto("from_pod"),
            from_any_tunnel().goto("from_exit"),
            from_ethernet(rule()).within([FRAME_FROM], INTERFACE_MACS).goto("other_network"),
            is_new.within([Field::INPUT_NAME], UNCHECKED_BRIDGES).goto("other_network"),
        ]);

        let mut unless_routed = vec![rule().verdict(Verdict::Jump("choose".to_owned()))];
        unless_routed
            .extend([Mark::NONE, Mark::DIRECT, Mark::LOCAL_EXIT].map(|mark| mark.matches(rule()).accept()));
        let from_pod = [unless_routed.clone(), vec![rule().set_connection_bits(ROUTED_CONNECTION)]].concat();
        let mut other_network = [vec![is_reply().accept()], unless_routed].concat();
        other_network.push(Mark::REFUSED.set(rule()));
        for &PodFamily { ip, .. } in &self.families {
            let key = [FRAME_FROM, ip.destination()];
            other_network.push(from_ethernet(rule()).ip(ip).add_to_set(key, &set_name(REFUSED, ip)));
        }

        let mut chains = vec![
            packet_path::CHOOSE_ROUTE.chain(classify),
            chain("from_pod", from_pod),
            chain("other_network", other_network),
            chain("from_exit", self.reply_rules()),
            chain("choose", self.choosing_rules()),
            chain(UNROUTED_CHAIN, self.unrouted_rules()),
        ];
        for selection in self.spec.forwarding.selections().into_iter().map(Some).chain([None]) {
            chains.push(Chain {
                name: chain_name(selection).into(),
                hook: None,
                rules: self.route_rules(selection),
            });
        }
        chains
    }

    /// Returns the rules that accept the packets to which no route applies.
    fn unrouted_rules(&self) -> Vec<Rule> {
        let mut matches = vec![is_reply()];
        for &PodFamily { ip, .. } in &self.families {
            // The agent's test of other firewalls has a source that no pod has, and never leaves the node.
            let test = from_ethernet(to_network(Cidr::host(outside_address(ip))));
            matches.push(test.equals(FRAME_FROM, TEST_MAC));
        }
        let ranges = self.families.iter().map(|family| family.range);
        let unrouted = UNROUTED.iter().map(|(network, _)| *network);
        matches.extend(
            ranges.chain(self.inputs.old_network.map(|old| old.range)).chain(unrouted).map(to_network),
        );
        matches.push(rule().equals(Field::DESTINATION_TYPE, RTN_LOCAL.to_ne_bytes()));
        matches.into_iter().map(Rule::accept).collect()
    }

    /// Returns the rules that lead to the sender's routes.
    fn choosing_rules(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for &PodFamily { ip, .. } in &self.families {
            rules.push(self.on_bridge().ip(ip).map(ip.source(), &set_name(PODS, ip)));
        }
        rules.push(self.on_bridge().goto(UNKNOWN_POD));
        rules.push(from_ethernet(rule()).map(FRAME_FROM, INTERFACES));
        rules.push(rule().goto(UNKNOWN_POD));
        rules
    }

    /// Returns the rules for the routes of a pod. If its namespace is unknown, they drop the packets for which it
    /// matters. The pod then retransmits them.
    fn route_rules(&self, selection: Option<Selection>) -> Vec<Rule> {
        // Routing rules discard the unmarked packets to these destinations. All others keep their mark, which another
        // program's rule may compare without a mask.
        let destinations = self.spec.forwarding.destinations(selection);
        if destinations.is_empty() {
            return Vec::new();
        }
        let mut rules: Vec<_> =
            destinations.into_iter().map(|network| Mark::DIRECT.set(to_network(network))).collect();
        rules.push(Mark::NONE.matches(rule()).verdict(Verdict::Return));
        rules.push(rule().verdict(Verdict::Jump(UNROUTED_CHAIN.to_owned())));

        let mut exemptions = self.exemptions_from_default();
        for ((position, route, hops), counter) in self.spec.forwarding.entries().zip(&*ROUTE_COUNTERS) {
            if selection.is_some_and(|selection| !selection.contains(position)) {
                continue;
            }
            if route.to == Destination::Default {
                rules.append(&mut exemptions);
            }
            let is_certain = selection.is_some() || route.from.is_empty();
            for (ip, rule) in self.matches(route) {
                let mark = match if ip == IpFamily::V4 { hops.ipv4 } else { hops.ipv6 } {
                    NextHop::Local => Mark::LOCAL_EXIT,
                    NextHop::Refused => Mark::REFUSED,
                    NextHop::Exit(peer) => self.exits.get(&peer).map_or(Mark::REFUSED, |exit| exit.mark),
                };
                rules.push(if is_certain {
                    mark.set(rule).count(counter).verdict(Verdict::Return)
                } else {
                    rule.drop()
                });
            }
        }
        rules
    }

    /// Returns the rules by which a default route leaves Services, nodes and DNS alone.
    fn exemptions_from_default(&self) -> Vec<Rule> {
        let mut exempt = vec![with_dnat(rule())];
        for &PodFamily { ip, .. } in &self.families {
            let to = |set| rule().ip(ip).within([ip.destination()], &set_name(set, ip));
            exempt.push(to(NODES));
            let queries = [to(RESOLVERS).udp(), to(RESOLVERS).tcp()];
            exempt.extend(queries.map(|rule| rule.equals(DESTINATION_PORT, DNS_PORT.to_be_bytes())));
        }
        exempt.into_iter().map(|rule| rule.verdict(Verdict::Return)).collect()
    }

    fn reply_rules(&self) -> Vec<Rule> {
        let mut rules: Vec<_> =
            self.families.iter().map(|family| family.sent_from_range(rule()).accept()).collect();
        if let Some(old) = self.inputs.old_network {
            rules.push(equals_network(rule().ipv4(), Field::IPV4_SOURCE, old.range).accept());
        }
        // Routing rules discard a reply without a mark.
        rules.push(Mark::FROM_EXIT.set(rule()));
        // With the mark of an exit node behind the same device, a check of the reverse path finds that device.
        let marks: BTreeMap<_, _> =
            self.exits.values().filter_map(|exit| Some((exit.device?, exit.mark))).collect();
        for (name, mark) in marks {
            rules.push(mark.set(rule().equals(Field::INPUT_NAME, device(name))));
        }
        rules.extend([routed(is_reply()).accept(), rule().drop()]);
        rules
    }

    fn leaving_chains(&self) -> Vec<Chain> {
        let outside_tunnels = rule().lacks_prefix(Field::OUTPUT_NAME, TUNNEL_PREFIX);
        // This includes the node's own ICMP errors about replies, which would show its address to the server.
        let of_connection = routed(outside_tunnels.clone()).equals(Field::CONNECTION_DIRECTION, ORIGINAL);
        let untracked = outside_tunnels.equals(Field::INPUT_NAME, device(self.inputs.names.bridge));
        let (mut leave, mut chains) = self.guards();
        leave.extend([
            of_connection.drop(),
            Mark::NONE.matches(rule()).accept(),
            // The choice of the source address needs this mark, and no routing rule follows it.
            Mark::LOCAL_EXIT.matches(rule()).accept(),
            Mark::DIRECT.differs(untracked).drop(),
            // VXLAN's outer packet would inherit the mark, and be routed into the tunnel again.
            Mark::NONE.set(rule()),
        ]);
        let keep_source =
            self.families.iter().map(|family| routed(rule()).ip(family.ip).keep_source(family.ip));
        chains.extend([
            packet_path::TO_EXIT_NODES.chain(leave),
            packet_path::KEEP_SOURCE.chain(keep_source.collect()),
        ]);
        chains
    }

    /// Matches the packets to a route's destination, with one rule per family.
    fn matches(&self, route: &Route) -> Vec<(IpFamily, Rule)> {
        let all = match route.to {
            Destination::Network(network) => vec![(IpFamily::of(network.first()), to_network(network))],
            Destination::Default => {
                self.families.iter().map(|family| (family.ip, rule().ip(family.ip))).collect()
            }
        };
        let without_exceptions = |(ip, rule): (IpFamily, Rule)| {
            let exceptions = route.except.iter().filter(|network| IpFamily::of(network.first()) == ip);
            (ip, exceptions.fold(rule, |rule, &network| differs_network(rule, ip.destination(), network)))
        };
        all.into_iter().map(without_exceptions).collect()
    }

    fn on_bridge(&self) -> Rule {
        rule().equals(Field::INPUT_NAME, device(self.inputs.names.bridge))
    }
}

fn chain_name(selection: Option<Selection>) -> String {
    selection.map_or_else(|| UNKNOWN_POD.to_owned(), |selection| format!("routes_{:x}", selection.id()))
}

fn from_any_tunnel() -> Rule {
    rule().has_prefix(Field::INPUT_NAME, TUNNEL_PREFIX)
}

fn routed(rule: Rule) -> Rule {
    rule.differs(Field::CONNECTION_MARK.masked(ROUTED_CONNECTION.to_ne_bytes()), [0; 4])
}

fn to_network(network: Cidr) -> Rule {
    let ip = IpFamily::of(network.first());
    equals_network(rule().ip(ip), ip.destination(), network)
}

fn probe_equals(rule: Rule, offset: u32, value: &[u8]) -> Rule {
    rule.equals(Field::payload(Layer::Transport, offset, value.len() as u32), value)
}
