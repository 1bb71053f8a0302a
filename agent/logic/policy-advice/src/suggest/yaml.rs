//! Writes an application's NetworkPolicy in YAML, short enough for a review: peers with the same ports share
//! a rule.

mod syntax;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_policy::{DOMAINS_ANNOTATION, Direction, MAX_DESTINATIONS};
use weave_proto::Cidr;
use weave_proto::addr::family_bits;
use weave_proto::ports::DNS_ADDRESS;

use self::syntax::{comment, in_namespace, ip_block, object_name, port_items, scalar, selector};
use super::applications::{Application, ApplicationId, Applications};
use super::selectors::{Condition, select};
use super::traffic::{Peer, Port, PortsByPeer, Reason, Traffic};
use super::{Doubt, Mark};
use crate::cluster::Cluster;
use crate::risks::examples;
use crate::roles::{DNS_NAMESPACE, USUAL_DNS_LABEL};

/// The most outside addresses of one family in a rule. More are the clients of a public server, or the
/// servers of a cloud. Tomorrow they are others, so the rule gets one block around them.
const MAX_OUTSIDE_ADDRESSES: usize = 16;

/// Writes policies, and collects the doubts about them.
pub(super) struct PolicyWriter<'a> {
    cluster: &'a Cluster,
    applications: &'a Applications<'a>,
    /// The name, the namespace and the lines of the current policy.
    name: String,
    namespace: &'a str,
    lines: Vec<String>,
    used_names: BTreeSet<String>,
    /// The applications whose selectors have had their comments.
    explained: BTreeSet<ApplicationId>,
    pub(super) doubts: BTreeSet<Doubt>,
}

impl<'a> PolicyWriter<'a> {
    pub(super) const fn new(cluster: &'a Cluster, applications: &'a Applications<'a>) -> Self {
        Self {
            cluster,
            applications,
            name: String::new(),
            namespace: "",
            lines: Vec::new(),
            used_names: BTreeSet::new(),
            explained: BTreeSet::new(),
            doubts: BTreeSet::new(),
        }
    }

    /// Returns the document of the policy that allows this traffic of an application.
    pub(super) fn policy(&mut self, subject: ApplicationId, traffic: &Traffic) -> String {
        let application = &self.applications.all[subject];
        self.name = self.choose_name(application);
        self.namespace = application.namespace;

        self.lines = vec!["apiVersion: networking.k8s.io/v1".to_owned(), "kind: NetworkPolicy".to_owned()];
        self.write_metadata(traffic);
        self.lines.push("spec:".to_owned());
        self.explain_selector("  ", subject);
        self.lines.push(format!("  {}", self.pod_selector(subject)));
        self.lines.push("  policyTypes: [Ingress, Egress]".to_owned());

        if !traffic.possible_probes.is_empty() {
            let ports = port_items(&traffic.possible_probes).join(", ");
            let text = format!(
                "its own node has used {ports} more than known probes explain. Other clients need a rule"
            );
            self.write_doubt("  ", Mark::Unsure, text);
        }
        if !traffic.with_changing_ports.is_empty() {
            let flows = examples(traffic.with_changing_ports.iter());
            let text = format!(
                "these high ports were used once each: {flows}. If they change, allow their range at both ends"
            );
            self.write_doubt("  ", Mark::Unsure, text);
        }

        self.write_rules(Direction::Ingress, &traffic.ingress);
        if traffic.ingress.is_empty() && !self.cluster.is_kubernetes() {
            self.lines
                .push("  # Ports that Docker publishes stay open, because they pass no policy.".to_owned());
        }
        self.write_rules(Direction::Egress, &traffic.egress);
        self.lines.join("\n") + "\n"
    }

    fn write_doubt(&mut self, indent: &str, mark: Mark, text: String) {
        self.lines.push(format!("{indent}# {mark}: {}.", text.escape_default()));
        self.doubts.insert(Doubt { policy: self.name.clone(), mark, text });
    }

    /// Writes the field `metadata`. Its annotation allows the domain names, one per line.
    fn write_metadata(&mut self, traffic: &Traffic) {
        let name = scalar(&self.name);
        let namespace = scalar(self.namespace);
        if traffic.domains.is_empty() {
            return self.lines.push(format!("metadata: {{name: {name}, namespace: {namespace}}}"));
        }
        self.lines.push(format!("metadata:\n  name: {name}\n  namespace: {namespace}\n  annotations:"));
        if traffic.domains.len() > MAX_DESTINATIONS {
            let text =
                format!("only the first {MAX_DESTINATIONS} domain names fit. Replace them by wildcards");
            self.write_doubt("    ", Mark::Unsure, text);
        }
        self.lines.push(format!("    {DOMAINS_ANNOTATION}: |"));
        for (domain, Port { protocol, number }) in traffic.domains.iter().take(MAX_DESTINATIONS) {
            self.lines.push(format!("      {domain}:{number}/{protocol}"));
        }
    }

    /// Returns a name that a policy written by hand is unlikely to have, because `kubectl apply` would
    /// replace that one.
    fn choose_name(&mut self, application: &Application<'_>) -> String {
        let has_namesake = self.applications.all.iter().any(|other| {
            other.namespace == application.namespace
                && other.kind() != application.kind()
                && other.name() == application.name()
        });
        let mut stem = object_name(application.name());
        if has_namesake {
            stem = format!("{stem}.{}", object_name(application.kind()));
        }

        let mut name = format!("{stem}-observed");
        let mut number = 1;
        while !self.used_names.insert(name.clone()) {
            number += 1;
            name = format!("{stem}-observed-{number}");
        }
        name
    }

    /// Writes the doubt about an application's selector, unless an earlier line has it.
    fn explain_selector(&mut self, indent: &str, id: ApplicationId) {
        if self.explained.insert(id)
            && let Some((mark, text)) = select(&self.applications.all[id], self.applications).doubt
        {
            self.write_doubt(indent, mark, text);
        }
    }

    /// Returns the field `podSelector` for an application, with its name as a comment.
    fn pod_selector(&self, id: ApplicationId) -> String {
        let application = &self.applications.all[id];
        let conditions = select(application, self.applications).conditions;
        let state = if application.is_running { "" } else { ", which has no pod now" };
        format!("podSelector: {}{}", selector(&conditions), comment(&format!("{application}{state}")))
    }

    /// Writes the rules of a direction.
    fn write_rules(&mut self, direction: Direction, peers: &PortsByPeer) {
        if peers.is_empty() {
            return self.lines.push(format!("  # No {direction} needs a rule, so all of it is denied."));
        }

        let field = match direction {
            Direction::Ingress => "from",
            Direction::Egress => "to",
        };
        self.lines.push(format!("  {direction}:"));
        let mut rules = BTreeMap::<_, Vec<Peer>>::new();
        for (&(reason, peer), ports) in peers {
            rules.entry((reason, ports)).or_default().push(peer);
        }

        for ((reason, ports), mut peers) in rules {
            let folded = fold_addresses(&mut peers);
            if folded > 0 {
                self.write_doubt(
                    "  ",
                    Mark::Widened,
                    format!("only {folded} addresses of this block were seen"),
                );
            } else if let Some((mark, text)) = reason.map(Reason::doubt) {
                self.write_doubt("  ", mark, text.to_owned());
            }
            self.lines.push(format!("  - {field}:{}", if peers == [Peer::Anyone] { " []" } else { "" }));
            for peer in peers {
                self.write_peer(peer);
            }
            self.lines.push(format!("    ports: [{}]", port_items(ports).join(", ")));
        }
    }

    fn write_peer(&mut self, peer: Peer) {
        let item = match peer {
            Peer::Application(id) if self.applications.all[id].namespace == self.namespace => {
                self.pod_selector(id)
            }
            Peer::Application(id) => {
                self.explain_selector("    ", id);
                in_namespace(self.applications.all[id].namespace, &self.pod_selector(id))
            }
            Peer::UsualDnsServer => {
                let (key, value) = USUAL_DNS_LABEL;
                in_namespace(
                    DNS_NAMESPACE,
                    &format!("podSelector: {}", selector(&[Condition::Has { key, value }])),
                )
            }
            Peer::Address(address) if address == DNS_ADDRESS => {
                ip_block(Cidr::host(address), None) + &comment("DNS on every node")
            }
            Peer::Address(address) => ip_block(Cidr::host(address), None),
            // An `ipBlock` also matches pods.
            Peer::Network(block) => {
                let is_part = |range: &Cidr| block.contains(range.first()) && range.prefix() > block.prefix();
                ip_block(block, self.cluster.pod_ranges().find(is_part))
            }
            // An empty list matches all peers.
            Peer::Anyone => return,
        };
        self.lines.push(format!("    - {item}"));
    }
}

/// Replaces the addresses of a family by one block if they are too many. Returns how many it has replaced.
fn fold_addresses(peers: &mut Vec<Peer>) -> usize {
    let mut folded = 0;
    for is_ipv4 in [true, false] {
        let in_family = |peer: &Peer| {
            let Peer::Address(address) = *peer else { return None };
            if address.is_ipv4() == is_ipv4 && address != DNS_ADDRESS { Some(address) } else { None }
        };
        let addresses: Vec<_> = peers.iter().filter_map(in_family).collect();
        if addresses.len() > MAX_OUTSIDE_ADDRESSES {
            peers.retain(|peer| in_family(peer).is_none());
            peers.push(Peer::Network(block_around(&addresses)));
            folded += addresses.len();
        }
    }
    folded
}

/// Returns the smallest block that has all these addresses of one family. There must be at least one.
fn block_around(addresses: &[IpAddr]) -> Cidr {
    let first = addresses[0];
    let mut blocks = (0..=family_bits(first)).rev().filter_map(|prefix| Cidr::containing(first, prefix));
    let smallest = blocks.find(|block| addresses.iter().all(|&address| block.contains(address)));
    smallest.unwrap_or_else(|| Cidr::host(first))
}
