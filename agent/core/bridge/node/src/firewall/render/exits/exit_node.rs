//! The chains of an exit node in the table `inet weave_routes`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_exit_routes::uplink::{Guard, Hop, SourceRule};
use weave_exit_routes::{PRIVATE, UNROUTED};
use weave_nftables::uapi::RTN_LOCAL;
use weave_nftables::{Chain, Field, IpFamily, Rule, Verdict, octets, packet_path};
use weave_proto::routes::{Destination, Route};

use super::{Builder, Mark, ORIGINAL, from_any_tunnel, probe_equals, to_network};
use crate::firewall::elements::device;
use crate::firewall::exit_probe;
use crate::firewall::render::common::{chain, differs_network, rule, without_dnat};
use crate::firewall::render::masquerade;

const GUARD: &str = "guard_uplinks";
const NOT_BY_DEFAULT_ROUTE: &str = "not_by_default_route";
const CHOOSE_SOURCE: &str = "choose_source";

impl Builder<'_> {
    /// Returns the rules that confirm the served destinations in probes.
    pub(super) fn answering_rules(&self) -> Vec<Rule> {
        let destinations: BTreeSet<_> = self.spec.served.iter().map(|route| route.to).collect();
        let answers = destinations.into_iter().map(|to| {
            let (kind, address) = exit_probe::encode_destination(to);
            let probe = probe_equals(rule(), exit_probe::KIND_AT, &kind);
            let probe = probe_equals(probe, exit_probe::ADDRESS_AT, &address);
            probe.set_transport_bytes(exit_probe::ANSWER_AT, exit_probe::SERVED).accept()
        });
        answers.collect()
    }

    /// Returns the rules that mark the packets which this exit node admits. `inet weave` drops the others.
    pub(super) fn served_rules(&self) -> Vec<Rule> {
        let (defaults, networks): (Vec<_>, Vec<_>) =
            self.spec.served.iter().partition(|route| route.to == Destination::Default);
        let admit = |routes: Vec<&Route>| -> Vec<Rule> {
            let matches = routes.into_iter().flat_map(|route| self.matches(route));
            matches.map(|(_, rule)| Mark::DIRECT.set(rule).accept()).collect()
        };
        let mut rules = admit(networks);
        if !defaults.is_empty() {
            let closed = UNROUTED.iter().map(|(network, _)| network).chain(&*PRIVATE);
            rules.extend(closed.map(|&network| to_network(network).accept()));
            // The node's own public addresses are a part of the internet, also those in a LAN.
            let to_other_host =
                |&lan| to_network(lan).differs(Field::DESTINATION_TYPE, RTN_LOCAL.to_ne_bytes());
            rules.extend(self.spec.uplinks.lans.iter().map(to_other_host).map(Rule::accept));
            rules.extend(admit(defaults));
        }
        rules
    }

    /// Returns the rules that apply a verdict to the packets which this node forwards as an exit node: those of other
    /// nodes' pods, and those of its own.
    fn as_exit(&self, verdict: &Verdict) -> Vec<Rule> {
        let from_tunnel = without_dnat(from_any_tunnel()).equals(Field::CONNECTION_DIRECTION, ORIGINAL);
        let mut rules = Vec::new();
        for family in &self.families {
            for sender in [from_tunnel.clone(), Mark::LOCAL_EXIT.matches(rule())] {
                let to_outside =
                    differs_network(family.sent_from_range(sender), family.ip.destination(), family.range);
                rules.push(to_outside.verdict(verdict.clone()));
            }
        }
        rules
    }

    /// Returns the first rules of the chain `leave`, and the chains to which they lead. They keep the packets for a
    /// network from the default gateway, if the node has had another way to it.
    pub(super) fn guards(&self) -> (Vec<Rule>, Vec<Chain>) {
        let uplinks = &self.spec.uplinks;
        if uplinks.guards.is_empty() {
            return (Vec::new(), Vec::new());
        }
        let guards = uplinks.guards.iter().map(|&(network, guard)| match guard {
            Guard::Anywhere => to_network(network).verdict(Verdict::Return),
            Guard::NotByDefaultRoute => to_network(network).goto(NOT_BY_DEFAULT_ROUTE),
            Guard::Nowhere => to_network(network).drop(),
        });
        let by_default =
            uplinks.default_hops.iter().map(|(all, hop)| leaving_by(IpFamily::of(all.first()), hop).drop());
        let chains = vec![chain(GUARD, guards.collect()), chain(NOT_BY_DEFAULT_ROUTE, by_default.collect())];
        (self.as_exit(&Verdict::Jump(GUARD.to_owned())), chains)
    }

    /// Returns the chains that apply the `src` of the node's own routes. Other packets are left to masquerading.
    pub(super) fn source_chains(&self) -> Vec<Chain> {
        let all = &self.spec.uplinks.sources;
        let preferred = || all.iter().filter(|source| source.is_preferred);
        let addresses: BTreeSet<_> = preferred().map(|source| source.source).collect();
        if addresses.is_empty() {
            return Vec::new();
        }
        let name = |address: IpAddr| format!("source_{}", addresses.range(..address).count());

        let mut choose =
            Vec::from_iter(self.inputs.no_masquerade.iter().map(|&network| to_network(network).accept()));
        for SourceRule { network, device: output, source, is_preferred } in all {
            let leaving = to_network(*network).equals(Field::OUTPUT_NAME, device(output));
            if *is_preferred {
                choose.push(leaving.goto(&name(*source)));
            } else if preferred().any(|wider| wider.network.includes(*network)) {
                choose.push(leaving.accept());
            }
        }
        let mut chains = vec![
            packet_path::EXIT_SOURCE.chain(self.as_exit(&Verdict::Goto(CHOOSE_SOURCE.to_owned()))),
            chain(CHOOSE_SOURCE, choose),
        ];
        for &address in &addresses {
            let rules = masquerade::port_rules(self.inputs, Some(address));
            chains.push(Chain { name: name(address).into(), hook: None, rules });
        }
        chains
    }
}

/// Matches the packets that take a next hop of a default route.
fn leaving_by(family: IpFamily, hop: &Hop) -> Rule {
    let by_device = rule().ip(family).equals(Field::OUTPUT_NAME, device(&hop.device));
    let Some(gateway) = hop.gateway else { return by_device };
    let next_hop = if gateway.is_ipv4() { Field::IPV4_NEXT_HOP } else { Field::IPV6_NEXT_HOP };
    by_device.equals(next_hop, octets(gateway)).differs(family.destination(), octets(gateway))
}
