//! Finds the containers or pods that the operator names, for all commands.
//!
//! The resolver first reduces a text to the form that agents know ([`Resolver::normalise`]). It then looks in
//! this node's status, asks the other agents, and at last looks for a network namespace or process of this
//! node. [`containers`] has the rules by which a name matches.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_cni::netns::PodNetns;
use weave_os::text::trim;
use weave_proto::local::control::PeerQuery;
use weave_proto::local::directory::DnsRequest;
use weave_proto::local::status::{AllocationStatus, Status};
use weave_proto::peer::Query;
use weave_proto::text::abridged_with;
use weave_proto::{Cidr, PeerName};
use weave_settings::values::{Url, did_you_mean};
use weave_status::containers::{self, Match, best_matches, match_allocation};
use weave_status::peers::{NoSuchPeer, host_names, resolve_running};
use weave_status::render;

use super::client::AgentClient;
use super::container::{self, Container};
use super::error::{CommandError, CommandResult};

/// How many peers are asked for a container at the same time. The limit protects this agent's few links,
/// which carry all queries.
const PARALLEL_FINDS: u32 = 500;
/// Seconds for the answer of each of these peers.
const FIND_TIMEOUT: u32 = 10;
/// Limits the lines of the error for an ambiguous name.
const MAX_LISTED_CANDIDATES: usize = 20;

/// An address of a container that a name may stand for.
pub(super) struct Candidate {
    pub(super) peer: PeerName,
    pub(super) allocation: AllocationStatus,
}

impl Candidate {
    /// Returns `NAMESPACE/NAME`. If the container's agent knows no identity, returns what `weave ps` shows.
    pub(super) fn name(&self) -> String {
        match &self.allocation.identity {
            Some(identity) => format!("{}/{}", identity.namespace, identity.name),
            None => {
                containers::label(&self.allocation).unwrap_or_else(|| containers::short_id(&self.allocation))
            }
        }
    }

    /// Returns `NAMESPACE/WORKLOAD`, if the container's agent knows it.
    pub(super) fn workload(&self) -> Option<String> {
        self.allocation
            .identity
            .as_ref()
            .map(|identity| format!("{}/{}", identity.namespace, identity.workload))
    }

    fn has_dns_name_of_workload(&self) -> bool {
        let AllocationStatus { identity, names, .. } = &self.allocation;
        identity.as_ref().is_some_and(|identity| names.contains(&identity.workload.to_ascii_lowercase()))
    }

    fn is_replica_of(&self, other: &Self) -> bool {
        if let (Some(own), Some(others)) = (self.workload(), other.workload()) {
            return own == others;
        }
        let label = containers::label(&self.allocation);
        self.name() == other.name() || (label.is_some() && label == containers::label(&other.allocation))
    }
}

/// Resolves names by this node's status, and by queries through its agent.
pub(super) struct Resolver<'a> {
    pub(super) agent: &'a AgentClient,
    pub(super) status: &'a Status,
}

impl Resolver<'_> {
    /// Removes what surrounds a name or an address: the rest of a URL, the mesh's domain, a final dot, or the
    /// range's prefix length.
    pub(super) fn normalise(&self, text: &str) -> String {
        let text = Url::parse(text).map_or_else(|| trim(text), |url| url.host);
        if let Some(address) = self.address_in(text) {
            return address.to_string();
        }
        let name = text.strip_suffix('.').unwrap_or(text);
        // The name that a runtime has for a container can end with the domain.
        if name.contains('/')
            || containers::all(self.status).any(|allocation| containers::is_called(allocation, name))
        {
            return name.to_owned();
        }
        self.without_domain(name).unwrap_or_else(|| name.to_owned())
    }

    /// Returns a name without the mesh's DNS domain. `None` if it is not in that domain.
    pub(super) fn without_domain(&self, name: &str) -> Option<String> {
        if !name.contains('.') {
            return None;
        }
        let domain = self.agent.dns(DnsRequest::Settings).ok()?.domain?;
        Some(name.to_ascii_lowercase().strip_suffix(&domain)?.strip_suffix('.')?.to_owned())
    }

    /// Reads `ADDRESS`, the `ADDRESS/PREFIX` of `weave ps`, and the `NAME@ADDRESS` of `weave status policy`.
    fn address_in(&self, text: &str) -> Option<IpAddr> {
        let text = text.rsplit('@').next()?;
        let Some((address, prefix)) = text.split_once('/') else { return text.parse().ok() };
        let address: IpAddr = address.parse().ok()?;
        let is_printed = |range: Cidr| {
            range.contains(address) && prefix.parse() == Ok(range.prefix()) && text != range.to_string()
        };
        let mut ranges = self.status.ipam.iter().map(|ipam| ipam.range).chain(self.status.node.ipv6_range);
        if ranges.any(is_printed) { Some(address) } else { None }
    }

    /// Returns the text by which agents find a container. They list it under its IPv4 address.
    fn search_key(&self, text: &str) -> String {
        let name = self.normalise(text);
        name.parse().map_or(name, |address| self.status.node.to_ipv4(address).to_string())
    }

    /// Returns the peer of a node, which may also be written as its DNS name.
    pub(super) fn node(&self, text: &str) -> Result<PeerName, NoSuchPeer> {
        resolve_running(self.status, &self.normalise(text))
    }

    /// Returns the IDs under which this node's status lists the named containers.
    pub(super) fn local_ids(&self, text: &str) -> Vec<String> {
        let listed = containers::find(self.status, &self.search_key(text));
        let ids = if listed.is_empty() { container::ids_on_node(self.status, text) } else { listed };
        ids.into_iter().map(str::to_owned).collect()
    }

    /// Returns the allocations of the one container of this node that a command may change. Empty if there is
    /// none. The mere beginning of an ID is not enough, because a mistyped name or process ID must not select
    /// another container.
    pub(super) fn one_local(&self, text: &str) -> CommandResult<Vec<AllocationStatus>> {
        let key = self.search_key(text);
        let rate = |candidate: &Candidate| {
            match_allocation(&candidate.allocation, &key).filter(|rating| *rating > Match::IdPrefix)
        };
        let found = best_matches(self.own_candidates(containers::all(self.status)), rate);
        if found.iter().any(|candidate| candidate.allocation.container != found[0].allocation.container) {
            return Err(CommandError::failed(self.ambiguity(text, &found)));
        }
        Ok(found.into_iter().map(|candidate| candidate.allocation).collect())
    }

    /// Opens a container of this node, which need not be attached. So the node's own names come first.
    pub(super) fn open(&self, text: &str) -> CommandResult<(Container, PodNetns)> {
        let on_node = container::open_on_node(text);
        let is_settled = match &on_node {
            // A runtime also takes `db` for the beginning of an ID. A name that the agent knows wins over
            // that.
            Ok((found, _)) => {
                !found.id.starts_with(text) || found.id == text || found.names.iter().any(|name| name == text)
            }
            Err(error) => !matches!(error, CommandError::NoSuchContainer(_)),
        };
        if is_settled {
            return on_node;
        }

        let Some(allocation) = self.one_local(text)?.into_iter().next() else {
            return on_node
                .map_err(|error| CommandError::failed(format!("{error}{}", self.hint_for_local(text))));
        };
        // A restarted container has lost the interface of its allocation.
        if on_node.as_ref().is_ok_and(|(found, _)| found.id == containers::id(&allocation)) {
            return on_node;
        }
        container::open_attached(&allocation).ok_or_else(|| {
            CommandError::NoSuchContainer(format!(
                "{text} has the address {}, but neither podman, Docker nor `ip netns` knows it: name one of its processes",
                allocation.address
            ))
        })
    }

    /// Returns the containers that `sender` means by a name. A service without a namespace is that of its own
    /// namespace.
    pub(super) fn replicas_for(&self, sender: IpAddr, text: &str) -> CommandResult<Vec<Candidate>> {
        let name = self.normalise(text);
        if name.contains(['/', '.']) {
            return self.replicas(text);
        }

        let identity = self
            .in_mesh(&sender.to_string())?
            .into_iter()
            .find_map(|candidate| candidate.allocation.identity);
        let Some(namespace) =
            identity.map(|identity| identity.namespace).filter(|namespace| namespace != "default")
        else {
            return self.replicas(text);
        };
        let own = self.replicas(&format!("{namespace}/{name}"))?;
        if !own.is_empty() {
            return Ok(own);
        }

        // The sender's own service may be down, and that of another project must not pass for it.
        let found = self.replicas(text)?;
        let mut identities = found.iter().filter_map(|candidate| candidate.allocation.identity.as_ref());
        if let Some(other) = identities.find(|identity| {
            identity.workload.eq_ignore_ascii_case(&name) && identity.workload != identity.name
        }) {
            return Err(CommandError::usage(format!(
                "no reachable node runs {namespace}/{name}. For that of another namespace, write {}/{}",
                other.namespace, other.workload
            )));
        }
        Ok(found)
    }

    /// Returns the named containers of all nodes, those of this node first. Several are an error unless they
    /// are of one workload.
    pub(super) fn replicas(&self, text: &str) -> CommandResult<Vec<Candidate>> {
        let mut found = self.in_mesh(text)?;
        if found.is_empty()
            && let Some(&id) = container::ids_on_node(self.status, text).first()
        {
            found = self.own_candidates(render::allocations(self.status, &[id.to_owned()]));
        }
        // A container of `compose run` belongs to its service, but clients do not get it from DNS.
        found.sort_by_key(|candidate| !candidate.has_dns_name_of_workload());
        if found.iter().any(|candidate| !candidate.is_replica_of(&found[0])) {
            return Err(CommandError::usage(self.ambiguity(text, &found)));
        }
        Ok(found)
    }

    fn own_candidates<'a>(
        &self,
        allocations: impl IntoIterator<Item = &'a AllocationStatus>,
    ) -> Vec<Candidate> {
        allocations
            .into_iter()
            .map(|allocation| Candidate { peer: self.status.name, allocation: allocation.clone() })
            .collect()
    }

    /// Returns the best matches of all agents that answer.
    fn in_mesh(&self, text: &str) -> CommandResult<Vec<Candidate>> {
        let status = self.status;
        let key = self.search_key(text);
        let mut found = self.own_candidates(render::allocations(status, std::slice::from_ref(&key)));
        // A DNS name can belong to other workloads on other nodes. For the other exact names, this node's
        // container wins.
        let is_final = |Candidate { allocation, .. }: &Candidate| {
            containers::is_called(allocation, &key) && !allocation.names.contains(&key.to_ascii_lowercase())
        };
        if !found.iter().any(is_final) {
            found.extend(self.ask_other_nodes(&key)?);
        }

        found.sort_by_key(|candidate| (candidate.peer != status.name, candidate.allocation.address));
        Ok(best_matches(found, |candidate| match_allocation(&candidate.allocation, &key)))
    }

    /// Returns the containers of other nodes that match `key` in any way.
    fn ask_other_nodes(&self, key: &str) -> CommandResult<Vec<Candidate>> {
        let others =
            self.status.router.peers.iter().filter(|peer| peer.reachable && peer.name != self.status.name);
        let query = PeerQuery {
            peers: others.map(|peer| peer.name).collect(),
            query: Query::Find { container: key.to_owned() },
            timeout: FIND_TIMEOUT,
            parallel: PARALLEL_FINDS,
        };

        let mut found = Vec::new();
        self.agent.ask(query, |answer| {
            // An agent that does not answer may have the container. Then the operator can name its address.
            let Ok(json) = answer.result else { return };
            let allocations: Vec<AllocationStatus> = serde_json::from_value(json).unwrap_or_default();
            for allocation in allocations {
                found.push(Candidate { peer: answer.peer, allocation });
            }
        })?;
        Ok(found)
    }

    fn ambiguity(&self, text: &str, candidates: &[Candidate]) -> String {
        let nodes = host_names(self.status);
        let line = |candidate: &Candidate| {
            let node = nodes.get(&candidate.peer).cloned().unwrap_or_else(|| candidate.peer.to_string());
            format!("{} ({} on {node})", candidate.name(), candidate.allocation.address)
        };
        ambiguous(text, &candidates.iter().map(line).collect())
    }

    /// Returns the end of a message about a name that this node lacks: the node that has it, or the nearest
    /// name.
    pub(super) fn hint_for_local(&self, text: &str) -> String {
        match self.in_mesh(text).unwrap_or_default().first() {
            Some(found) if found.peer == self.status.name => String::new(),
            Some(found) => {
                let node =
                    host_names(self.status).remove(&found.peer).unwrap_or_else(|| found.peer.to_string());
                format!(". {} is on the node {node}: run the command there", found.name())
            }
            None => self.offer(text, []),
        }
    }

    /// Returns the end of a message that offers the nearest of `further` names, this node's containers, and
    /// the mesh's DNS names.
    pub(super) fn offer(&self, text: &str, further: impl IntoIterator<Item = String>) -> String {
        let mut names = BTreeSet::from_iter(further);
        for own in self.own_candidates(containers::all(self.status)) {
            names.extend(own.workload());
            names.insert(own.name());
        }
        let in_dns = self.agent.dns(DnsRequest::List).unwrap_or_default().names;
        names
            .extend(in_dns.into_iter().filter(|listed| listed.container.is_some()).map(|listed| listed.name));
        let short_names = names.iter().filter_map(|name| Some(name.split_once('/')?.1));
        let known: Vec<_> = names.iter().map(String::as_str).chain(short_names).collect();

        let text = self.normalise(text);
        let offer = did_you_mean(&text, &known);
        match text.split_once('.') {
            // `web.shop` is compared as `shop/web`, too.
            Some((name, namespace)) if offer.is_empty() => {
                did_you_mean(&format!("{namespace}/{name}"), &known)
            }
            Some(_) | None => offer,
        }
    }
}

/// Returns the message for a name that stands for several things.
pub(super) fn ambiguous(text: &str, candidates: &BTreeSet<String>) -> String {
    let listed = abridged_with("\n  ", candidates, MAX_LISTED_CANDIDATES);
    format!("{text:?} is ambiguous. Write one of these:\n  {listed}")
}
