//! Writes a workload's NetworkPolicy in YAML, short enough for a review: peers with the same ports share a rule.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_policy::{DOMAINS_ANNOTATION, MAX_DESTINATIONS};
use weave_proto::Cidr;
use weave_proto::addr::family_bits;
use weave_proto::ports::DNS_ADDRESS;

use super::selectors::{Condition, select};
use super::traffic::{DNS_NAMESPACE, Peer, Port, PortsByPeer, Traffic};
use crate::cluster::{Cluster, Variants, WorkloadName};

/// The most outside addresses of one family in a rule. More are the clients of a public server, or the servers of a cloud.
/// Tomorrow they are others, so the rule gets one block around them.
const MAX_OUTSIDE_ADDRESSES: usize = 16;
/// The label of the DNS server's pods in kubeadm, k3s and the large clouds.
const USUAL_DNS_LABEL: Condition<'static> = Condition::Has { key: "k8s-app", value: "kube-dns" };
/// The words that YAML 1.1, which kubectl reads, does not take for text.
const RESERVED_WORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

/// Writes policies, and collects the notes about them.
pub(super) struct PolicyWriter<'a> {
    cluster: &'a Cluster,
    variants: &'a Variants,
    pub(super) notes: BTreeSet<String>,
    /// Whether a rule has got a block around its outside addresses.
    pub(super) is_widened: bool,
}

impl<'a> PolicyWriter<'a> {
    pub(super) const fn new(cluster: &'a Cluster, variants: &'a Variants) -> Self {
        Self { cluster, variants, notes: BTreeSet::new(), is_widened: false }
    }

    /// Returns the document of the policy that allows this traffic of the workload `subject`.
    pub(super) fn policy(&mut self, subject: &WorkloadName, traffic: &Traffic) -> String {
        if traffic.lacks_resolver() {
            self.notes.insert(format!(
                "the log has no DNS lookup of {subject}: if it needs names, allow port 53 of {DNS_ADDRESS}/32, or of its own DNS server"
            ));
        }
        let mut lines = vec![
            "apiVersion: networking.k8s.io/v1".to_owned(),
            "kind: NetworkPolicy".to_owned(),
            self.metadata(subject, traffic),
            "spec:".to_owned(),
            format!("  {}", self.pod_selector(subject)),
            "  policyTypes: [Ingress, Egress]".to_owned(),
        ];
        for (direction, field, peers) in
            [("ingress", "from", &traffic.ingress), ("egress", "to", &traffic.egress)]
        {
            lines.push(if peers.is_empty() {
                format!("  # No {direction} was seen, so all of it is denied.")
            } else {
                format!("  {direction}:")
            });
            for (ports, peers) in group_by_ports(peers) {
                lines.push(format!("  - {field}:"));
                lines.extend(self.peer_items(subject, &peers).iter().map(|item| format!("    - {item}")));
                lines.push(format!("    ports: [{}]", port_items(ports).join(", ")));
            }
        }
        lines.join("\n") + "\n"
    }

    /// Returns the field `metadata`. Its annotation allows the domain names, one per line.
    fn metadata(&mut self, subject: &WorkloadName, traffic: &Traffic) -> String {
        let (name, namespace) = (scalar(&self.policy_name(subject)), scalar(&subject.namespace));
        if traffic.domains.is_empty() {
            return format!("metadata: {{name: {name}, namespace: {namespace}}}");
        }
        if traffic.domains.len() > MAX_DESTINATIONS {
            self.notes.insert(format!(
                "the policy of {subject} has only the first {MAX_DESTINATIONS} domain names: replace them by wildcards"
            ));
        }
        let mut text = format!(
            "metadata:\n  name: {name}\n  namespace: {namespace}\n  annotations:\n    {DOMAINS_ANNOTATION}: |"
        );
        for (domain, Port { protocol, number }) in traffic.domains.iter().take(MAX_DESTINATIONS) {
            text += &format!("\n      {domain}:{number}/{protocol}");
        }
        text
    }

    /// Returns a name that a policy written by hand is unlikely to have, because `kubectl apply` would replace that one.
    fn policy_name(&self, WorkloadName { namespace, name, kind }: &WorkloadName) -> String {
        let namesakes =
            self.variants.keys().filter(|other| other.namespace == *namespace && other.name == *name);
        if namesakes.count() == 1 {
            format!("{name}-observed")
        } else {
            format!("{name}.{}-observed", kind.to_lowercase())
        }
    }

    /// Returns the field `podSelector` for a workload, with its name as a comment.
    fn pod_selector(&mut self, name: &WorkloadName) -> String {
        let selection = select(name, self.variants, self.cluster);
        for other in &selection.others {
            self.notes.insert(format!(
                "no lasting label tells {name} from {other}, so the rules for the first also apply to the second"
            ));
        }
        if !selection.conditions.iter().any(|condition| matches!(condition, Condition::Has { .. })) {
            self.notes.insert(format!("{name} has no label, so its selector may also select future pods"));
        }
        for condition in selection.conditions.iter().filter(|condition| condition.is_volatile()) {
            let key = condition.key();
            self.notes
                .insert(format!("the selector for {name} needs the label {key}, which a rollout may change"));
        }
        let state = if self.cluster.running.contains_key(name) { "" } else { ", which has no pod now" };
        format!("podSelector: {}{}", selector(&selection.conditions), comment(&format!("{name}{state}")))
    }

    /// Returns the items of a rule's list of peers.
    fn peer_items(&mut self, subject: &WorkloadName, peers: &[&Peer]) -> Vec<String> {
        let mut items = Vec::new();
        let (mut ipv4, mut ipv6) = (Vec::new(), Vec::new());
        for peer in peers {
            match peer {
                Peer::Workload(name) if name.namespace == subject.namespace => {
                    items.push(self.pod_selector(name));
                }
                Peer::Workload(name) => items.push(in_namespace(&name.namespace, &self.pod_selector(name))),
                Peer::UsualDnsServer => {
                    let pods = format!("podSelector: {}{}", selector(&[USUAL_DNS_LABEL]), comment("DNS"));
                    items.push(in_namespace(DNS_NAMESPACE, &pods));
                }
                Peer::AgentDnsServer => {
                    items
                        .push(ip_block(Cidr::host(DNS_ADDRESS.into()), None) + &comment("DNS on every node"));
                }
                Peer::Node { address, name } => {
                    for address in self.cluster.node_addresses(*address) {
                        items.push(ip_block(Cidr::host(address), None) + &comment(&format!("node {name}")));
                    }
                }
                Peer::Outside(address) if address.is_ipv4() => ipv4.push(*address),
                Peer::Outside(address) => ipv6.push(*address),
            }
        }
        items.extend(self.outside_items(subject, &ipv4));
        items.extend(self.outside_items(subject, &ipv6));
        items
    }

    /// Returns the items for outside addresses of one family.
    fn outside_items(&mut self, subject: &WorkloadName, addresses: &[IpAddr]) -> Vec<String> {
        if addresses.len() <= MAX_OUTSIDE_ADDRESSES {
            return addresses.iter().map(|&address| ip_block(Cidr::host(address), None)).collect();
        }
        let (block, count) = (block_around(addresses), addresses.len());
        self.notes
            .insert(format!("{subject} has {count} outside peers, so its policy allows all of {block}"));
        self.is_widened = true;
        // An `ipBlock` also matches pods.
        let pods = self.cluster.pod_ranges().find(|range| block.contains(range.first()));
        vec![
            ip_block(block, pods)
                + &comment(&format!("WIDENED: only {count} addresses of this block were seen")),
        ]
    }
}

fn group_by_ports(peers: &PortsByPeer) -> BTreeMap<&BTreeSet<Port>, Vec<&Peer>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (peer, ports) in peers {
        groups.entry(ports).or_default().push(peer);
    }
    groups
}

/// Returns the items of a rule's list of ports. Consecutive ports share one.
fn port_items(ports: &BTreeSet<Port>) -> Vec<String> {
    let sorted: Vec<_> = ports.iter().collect();
    let runs = sorted.chunk_by(|one, next| one.protocol == next.protocol && one.number == next.number - 1);
    let items = runs.map(|run| {
        let Port { protocol, number } = run[0];
        match run {
            [_, .., last] => format!("{{protocol: {protocol}, port: {number}, endPort: {}}}", last.number),
            _ => format!("{{protocol: {protocol}, port: {number}}}"),
        }
    });
    items.collect()
}

/// Returns the smallest block that has all these addresses of one family. There must be at least one.
fn block_around(addresses: &[IpAddr]) -> Cidr {
    let first = addresses[0];
    let mut blocks = (0..=family_bits(first)).rev().filter_map(|prefix| Cidr::containing(first, prefix));
    let smallest = blocks.find(|block| addresses.iter().all(|&address| block.contains(address)));
    smallest.unwrap_or_else(|| Cidr::host(first))
}

fn ip_block(block: Cidr, except: Option<Cidr>) -> String {
    match except {
        Some(except) => format!("ipBlock: {{cidr: \"{block}\", except: [\"{except}\"]}}"),
        None => format!("ipBlock: {{cidr: \"{block}\"}}"),
    }
}

/// Returns the two lines of a peer in another namespace.
fn in_namespace(namespace: &str, pod_selector: &str) -> String {
    let name = Condition::Has { key: "kubernetes.io/metadata.name", value: namespace };
    format!("namespaceSelector: {}\n      {pod_selector}", selector(&[name]))
}

fn selector(conditions: &[Condition<'_>]) -> String {
    let (mut labels, mut expressions) = (Vec::new(), Vec::new());
    for condition in conditions {
        match condition {
            Condition::Has { key, value } => labels.push(format!("{}: {}", scalar(key), scalar(value))),
            Condition::Lacks { key } => {
                expressions.push(format!("{{key: {}, operator: DoesNotExist}}", scalar(key)));
            }
        }
    }
    let mut fields = Vec::new();
    if !labels.is_empty() {
        fields.push(format!("matchLabels: {{{}}}", labels.join(", ")));
    }
    if !expressions.is_empty() {
        fields.push(format!("matchExpressions: [{}]", expressions.join(", ")));
    }
    format!("{{{}}}", fields.join(", "))
}

/// Returns a text as a YAML scalar. Other agents have sent the text, so it may contain anything.
fn scalar(text: &str) -> String {
    let is_simple = |letter: char| letter.is_ascii_alphanumeric() || "._/-".contains(letter);
    let is_plain = text.starts_with(|letter: char| letter.is_ascii_alphabetic())
        && text.chars().all(is_simple)
        && !RESERVED_WORDS.iter().any(|word| word.eq_ignore_ascii_case(text));
    if is_plain {
        return text.to_owned();
    }
    let escape = |letter: char| {
        if is_simple(letter) { letter.to_string() } else { format!("\\U{:08x}", u32::from(letter)) }
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}

/// Returns a comment for the end of a line. No character of the text can end it.
fn comment(text: &str) -> String {
    format!("  # {}", text.escape_default())
}
