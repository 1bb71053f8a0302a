//! Writes an application's NetworkPolicy in YAML, short enough for a review: peers with the same ports share
//! a rule.
//!
//! The text is written line by line, because a serialiser cannot write comments. A *doubt* is such a comment:
//! it marks a rule that allows more than was seen, or may not last.

mod blocks;
mod syntax;

use std::collections::{BTreeMap, BTreeSet};

use weave_policy::{DOMAINS_ANNOTATION, Direction, MAX_DESTINATIONS, NODES_NAMESPACE};
use weave_proto::Cidr;
use weave_proto::ports::DNS_ADDRESS;

use self::blocks::ShortenedPeers;
use self::syntax::{comment, in_namespace, ip_block, object_name, port_items, scalar, selector};
use super::applications::{Application, ApplicationId, Applications};
use super::peers::{Peer, Port, PortsByPeer, Reason, RulePeer};
use super::selectors::{Condition, select};
use super::traffic::Traffic;
use super::{Doubt, Mark};
use crate::cluster::Cluster;
use crate::lookups::{DNS_NAMESPACE, USUAL_DNS_LABEL};
use crate::risks::examples;

/// The indentation of a comment on a field of `spec`, or on a whole rule.
const FIELD_INDENT: &str = "  ";
/// The indentation of a comment on an annotation, or on one peer of a rule.
const ITEM_INDENT: &str = "    ";

/// Writes the policies of a namespace, and collects the doubts about them.
pub(super) struct PolicyWriter<'a> {
    cluster: &'a Cluster,
    applications: &'a Applications<'a>,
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
            used_names: BTreeSet::new(),
            explained: BTreeSet::new(),
            doubts: BTreeSet::new(),
        }
    }

    /// Returns the document of the policy that allows this traffic of an application.
    pub(super) fn policy(&mut self, subject: ApplicationId, traffic: &Traffic) -> String {
        let application = &self.applications.all[subject];
        let name = self.unused_name(application);
        self.used_names.insert(name.clone());

        let mut document = Document {
            cluster: self.cluster,
            applications: self.applications,
            explained: &mut self.explained,
            doubts: Vec::new(),
            name,
            namespace: application.namespace,
            lines: vec!["apiVersion: networking.k8s.io/v1".to_owned(), "kind: NetworkPolicy".to_owned()],
        };
        document.write_metadata(traffic);
        document.write_spec(subject, traffic);
        self.doubts.extend(document.doubts);
        document.lines.join("\n") + "\n"
    }

    /// Returns a name that a policy written by hand is unlikely to have, because `kubectl apply` would
    /// replace that one.
    fn unused_name(&self, application: &Application<'_>) -> String {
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
        while self.used_names.contains(&name) {
            number += 1;
            name = format!("{stem}-observed-{number}");
        }
        name
    }
}

/// The document of one policy while it is written.
struct Document<'a> {
    cluster: &'a Cluster,
    applications: &'a Applications<'a>,
    /// See [`PolicyWriter::explained`]. All documents of a namespace share it.
    explained: &'a mut BTreeSet<ApplicationId>,
    doubts: Vec<Doubt>,
    name: String,
    namespace: &'a str,
    lines: Vec<String>,
}

impl Document<'_> {
    fn write_spec(&mut self, subject: ApplicationId, traffic: &Traffic) {
        self.lines.push("spec:".to_owned());
        self.explain_selector(FIELD_INDENT, subject);
        self.lines.push(format!("  {}", self.pod_selector(subject)));
        self.lines.push("  policyTypes: [Ingress, Egress]".to_owned());
        self.write_doubts_about_ports(traffic);

        self.write_rules(Direction::Ingress, &traffic.ingress);
        if traffic.ingress.is_empty() && !self.cluster.is_kubernetes() {
            self.lines.push("  # This also closes its published ports, except to its own node.".to_owned());
        }
        self.write_rules(Direction::Egress, &traffic.egress);
    }

    /// Writes the doubts that belong to no single rule.
    fn write_doubts_about_ports(&mut self, traffic: &Traffic) {
        if !traffic.possible_probes.is_empty() {
            let ports = port_items(&traffic.possible_probes).join(", ");
            let text = format!(
                "its own node has used {ports} more than known probes explain. Other clients need a rule"
            );
            self.write_doubt(FIELD_INDENT, Mark::Unsure, text);
        }
        if !traffic.with_changing_ports.is_empty() {
            let flows = examples(traffic.with_changing_ports.iter());
            let text = format!(
                "these high ports were used once each: {flows}. If they change, allow their range at both ends"
            );
            self.write_doubt(FIELD_INDENT, Mark::Unsure, text);
        }
    }

    fn write_doubt(&mut self, indent: &str, mark: Mark, text: String) {
        self.lines.push(format!("{indent}# {mark}: {}.", text.escape_default()));
        self.doubts.push(Doubt { policy: self.name.clone(), mark, text });
    }

    /// Writes the field `metadata`. Its annotation allows the domain names, one per line.
    fn write_metadata(&mut self, traffic: &Traffic) {
        let name = scalar(&self.name);
        let namespace = scalar(self.namespace);
        if traffic.domains.is_empty() {
            self.lines.push(format!("metadata: {{name: {name}, namespace: {namespace}}}"));
            return;
        }
        self.lines.push(format!("metadata:\n  name: {name}\n  namespace: {namespace}\n  annotations:"));
        if traffic.domains.len() > MAX_DESTINATIONS {
            let text =
                format!("only the first {MAX_DESTINATIONS} domain names fit. Replace them by wildcards");
            self.write_doubt(ITEM_INDENT, Mark::Unsure, text);
        }
        self.lines.push(format!("    {DOMAINS_ANNOTATION}: |"));
        for (domain, Port { protocol, number }) in traffic.domains.iter().take(MAX_DESTINATIONS) {
            self.lines.push(format!("      {domain}:{number}/{protocol}"));
        }
    }

    /// Writes the doubt about an application's selector, unless an earlier line has it.
    fn explain_selector(&mut self, indent: &str, id: ApplicationId) {
        let is_first_use = self.explained.insert(id);
        if !is_first_use {
            return;
        }
        if let Some(doubt) = select(&self.applications.all[id], self.applications).doubt {
            self.write_doubt(indent, doubt.mark, doubt.text);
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
            self.lines.push(format!("  # No {direction} needs a rule, so all of it is denied."));
            return;
        }

        let mut rules = BTreeMap::<_, Vec<Peer>>::new();
        for (&RulePeer { doubt, peer }, ports) in peers {
            rules.entry((doubt, ports)).or_default().push(peer);
        }

        self.lines.push(format!("  {direction}:"));
        for ((doubt, ports), peers) in rules {
            let ShortenedPeers { peers, replaced } = ShortenedPeers::new(peers);
            self.write_doubt_about_rule(doubt, replaced);
            self.write_rule(direction, &peers, ports);
        }
    }

    /// Writes at most one doubt. That a block has `replaced` addresses matters more than any other.
    fn write_doubt_about_rule(&mut self, doubt: Option<Reason>, replaced: usize) {
        if replaced > 0 {
            self.write_doubt(
                FIELD_INDENT,
                Mark::Widened,
                format!("only {replaced} addresses of this block were seen"),
            );
        } else if let Some((mark, text)) = doubt.map(Reason::doubt) {
            self.write_doubt(FIELD_INDENT, mark, text.to_owned());
        }
    }

    fn write_rule(&mut self, direction: Direction, peers: &[Peer], ports: &BTreeSet<Port>) {
        let field = match direction {
            Direction::Ingress => "from",
            Direction::Egress => "to",
        };
        if peers.contains(&Peer::Anyone) {
            // An empty list matches all peers.
            self.lines.push(format!("  - {field}: []"));
        } else {
            self.lines.push(format!("  - {field}:"));
            for &peer in peers {
                self.write_peer(peer);
            }
        }
        self.lines.push(format!("    ports: [{}]", port_items(ports).join(", ")));
    }

    fn write_peer(&mut self, peer: Peer) {
        let item = match peer {
            // An application of this namespace has its own policy, which explains its selector.
            Peer::Application(id) if self.applications.all[id].namespace == self.namespace => {
                self.pod_selector(id)
            }
            Peer::Application(id) => {
                self.explain_selector(ITEM_INDENT, id);
                in_namespace(self.applications.all[id].namespace, &self.pod_selector(id))
            }
            Peer::UsualDnsServer => {
                let (key, value) = USUAL_DNS_LABEL;
                in_namespace(
                    DNS_NAMESPACE,
                    &format!("podSelector: {}", selector(&[Condition::Has { key, value }])),
                )
            }
            Peer::Node(id) => {
                let Some((key, value)) = self.cluster.node_label(id) else { return };
                let node = selector(&[Condition::Has { key, value }]);
                in_namespace(NODES_NAMESPACE, &format!("podSelector: {node}"))
            }
            Peer::Address(address) if address == DNS_ADDRESS => {
                ip_block(Cidr::host(address), None) + &comment("DNS on every node")
            }
            Peer::Address(address) => ip_block(Cidr::host(address), None),
            // An `ipBlock` also matches pods, so a block around their range gets it as an exception.
            Peer::Network(block) => {
                let is_part = |range: &Cidr| block.contains(range.first()) && range.prefix() > block.prefix();
                ip_block(block, self.cluster.pod_ranges().find(is_part))
            }
            // It has no item: `write_rule` writes an empty list instead.
            Peer::Anyone => return,
        };
        self.lines.push(format!("    - {item}"));
    }
}
