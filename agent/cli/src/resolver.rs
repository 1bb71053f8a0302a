//! Finds the containers or pods that the operator names, for all commands.
//!
//! The resolver first reduces a text to the form that agents know ([`Resolver::resolve_spelling`]). It then
//! looks in this node's status, asks the other agents, and at last looks for a network namespace or process
//! of this node. [`containers`] has the rules by which a name matches.
//!
//! [`local`] selects the one container of this node that a command changes. [`errors`] explains a name that
//! stands for no container, or for several.
//!
//! One node that does not answer must not make all names unusable. So the search continues after such a
//! failure, and the error for an unknown name lists the failed requests.

mod errors;
mod local;

use std::cell::{OnceCell, RefCell};
use std::net::IpAddr;

use weave_proto::local::control::{PeerAnswer, PeerQuery};
use weave_proto::local::directory::DnsRequest;
use weave_proto::local::status::{AllocationStatus, Status};
use weave_proto::peer::Query;
use weave_proto::{Cidr, PeerName};
use weave_settings::values::host_or_text;
use weave_status::containers::{self, best_matches, match_allocation};
use weave_status::peers::{NoSuchPeer, resolve_running};
use weave_status::render;

use self::errors::FailedRequest;
pub(super) use self::errors::ambiguous;
use super::client::{AgentClient, ClientError};
use super::container;
use super::error::{CommandError, CommandResult};

/// How many peers are asked for a container at the same time. The limit protects this agent's few links,
/// which carry all queries.
const PARALLEL_FINDS: u32 = 500;
/// How long each of these peers may take to answer.
const FIND_TIMEOUT_SECS: u32 = 10;

/// An address of a container that a name may stand for.
pub(super) struct Candidate {
    pub(super) peer: PeerName,
    pub(super) allocation: AllocationStatus,
}

impl Candidate {
    /// Returns `NAMESPACE/NAME`. If the container's agent knows no identity, returns what `weave ps` shows.
    pub(super) fn name(&self) -> String {
        containers::display_name(&self.allocation)
    }

    /// Returns `NAMESPACE/WORKLOAD`, if the container's agent knows it.
    pub(super) fn workload(&self) -> Option<String> {
        self.allocation
            .identity
            .as_ref()
            .map(|identity| format!("{}/{}", identity.namespace, identity.workload))
    }

    /// Returns whether the container is called `name`, and that is none of its DNS names.
    fn has_name_outside_dns(&self, name: &str) -> bool {
        containers::is_called(&self.allocation, name)
            && !self.allocation.names.contains(&name.to_ascii_lowercase())
    }

    /// Returns whether a DNS lookup of the workload's name leads to this container.
    fn has_dns_name_of_workload(&self) -> bool {
        let AllocationStatus { identity, names, .. } = &self.allocation;
        identity.as_ref().is_some_and(|identity| names.contains(&identity.workload.to_ascii_lowercase()))
    }

    /// Returns whether both are of one workload. If either workload is unknown, their names decide.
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
    /// The mesh's DNS domain, once the agent has answered. It holds `None` if DNS is off.
    dns_domain: OnceCell<Option<String>>,
    /// The failed requests of all searches so far.
    failures: RefCell<Vec<FailedRequest>>,
}

impl<'a> Resolver<'a> {
    pub(super) const fn new(agent: &'a AgentClient, status: &'a Status) -> Self {
        Self { agent, status, dns_domain: OnceCell::new(), failures: RefCell::new(Vec::new()) }
    }

    fn record_failure(&self, failure: FailedRequest) {
        self.failures.borrow_mut().push(failure);
    }

    /// Removes what surrounds a name or an address: the rest of a URL, the mesh's domain, a final dot, or the
    /// range's prefix length. For a name with a dot, this can ask the agent for the domain.
    pub(super) fn resolve_spelling(&self, text: &str) -> String {
        let text = &host_or_text(text);
        if let Some(address) = self.address_in(text) {
            return address.to_string();
        }
        let name = text.strip_suffix('.').unwrap_or(text);
        // The name that a runtime has for a container can end with the domain.
        if name.contains('/') || self.has_container_called(name) {
            return name.to_owned();
        }
        self.resolve_relative_name(name).unwrap_or_else(|| name.to_owned())
    }

    fn has_container_called(&self, name: &str) -> bool {
        containers::all(self.status).any(|allocation| containers::is_called(allocation, name))
    }

    /// Returns a name relative to the mesh's DNS domain. `None` unless it is known to be in that domain.
    ///
    /// If the agent does not send the domain, the name can still match as it is written. So that failure is
    /// kept for [`Self::unknown_name_error`].
    pub(super) fn resolve_relative_name(&self, name: &str) -> Option<String> {
        if !name.contains('.') {
            return None;
        }
        match self.fetch_dns_domain() {
            Ok(domain) => {
                Some(name.to_ascii_lowercase().strip_suffix(domain?)?.strip_suffix('.')?.to_owned())
            }
            Err(error) => {
                self.record_failure(FailedRequest::Dns(error));
                None
            }
        }
    }

    /// Asks the agent for the mesh's DNS domain, unless it has sent that already. `None` if DNS is off.
    fn fetch_dns_domain(&self) -> Result<Option<&str>, ClientError> {
        if let Some(domain) = self.dns_domain.get() {
            return Ok(domain.as_deref());
        }
        let settings = self.agent.dns(DnsRequest::Settings)?;
        Ok(self.dns_domain.get_or_init(|| settings.domain).as_deref())
    }

    /// Reads `ADDRESS`, the `ADDRESS/PREFIX` of `weave ps`, and the `NAME@ADDRESS` of `weave status policy`.
    fn address_in(&self, text: &str) -> Option<IpAddr> {
        let text = text.rsplit('@').next()?;
        let Some((address, prefix)) = text.split_once('/') else { return text.parse().ok() };
        let address: IpAddr = address.parse().ok()?;
        // `weave ps` prints an address with the prefix length of the pod CIDR. That CIDR itself is no container.
        let is_printed = |range: Cidr| {
            range.contains(address) && prefix.parse() == Ok(range.prefix()) && text != range.to_string()
        };
        let mut ranges = self.status.ipam.iter().map(|ipam| ipam.range).chain(self.status.node.ipv6_range);
        if ranges.any(is_printed) { Some(address) } else { None }
    }

    /// Returns the text by which agents find a container. They list it under its IPv4 address.
    fn search_key(&self, text: &str) -> String {
        let name = self.resolve_spelling(text);
        name.parse().map_or(name, |address| self.status.node.to_ipv4(address).to_string())
    }

    /// Returns the peer of a node, which may also be written as its DNS name.
    pub(super) fn node(&self, text: &str) -> Result<PeerName, NoSuchPeer> {
        resolve_running(self.status, &self.resolve_spelling(text))
    }

    /// Returns the containers that `sender` means by a name. A service without a namespace is that of its own
    /// namespace.
    pub(super) fn replicas_meant_by(&self, sender: IpAddr, text: &str) -> CommandResult<Vec<Candidate>> {
        let name = self.resolve_spelling(text);
        if name.contains(['/', '.']) {
            return self.replicas(text);
        }

        let Some(namespace) = self.namespace_at(sender)? else { return self.replicas(text) };
        let own = self.replicas(&format!("{namespace}/{name}"))?;
        if !own.is_empty() {
            return Ok(own);
        }

        // The sender's own service may be down, and that of another project must not pass for it.
        let found = self.replicas(text)?;
        let identities = found.iter().filter_map(|candidate| candidate.allocation.identity.as_ref());
        // A container that is its own workload belongs to no service.
        let mut of_services = identities.filter(|identity| identity.workload != identity.name);
        if let Some(other) = of_services.find(|identity| identity.workload.eq_ignore_ascii_case(&name)) {
            return Err(CommandError::usage(format!(
                "no reachable node runs {namespace}/{name}. For that of another namespace, write {}/{}",
                other.namespace, other.workload
            )));
        }
        Ok(found)
    }

    /// Returns the namespace of the container with this address. `None` if it is unknown, or the default one.
    fn namespace_at(&self, address: IpAddr) -> CommandResult<Option<String>> {
        let found = self.search_mesh(&address.to_string())?;
        let identity = found.into_iter().find_map(|candidate| candidate.allocation.identity);
        Ok(identity.map(|identity| identity.namespace).filter(|namespace| namespace != "default"))
    }

    /// Returns the named containers of all nodes. Several are an error unless they are of one workload.
    ///
    /// Those that DNS lists for the workload come first. Within each group, this node's come first.
    pub(super) fn replicas(&self, text: &str) -> CommandResult<Vec<Candidate>> {
        let mut found = self.search_mesh(text)?;
        if found.is_empty()
            && let Some(&id) = container::ids_on_node(self.status, text)?.first()
        {
            found = self.local_candidates(render::allocations(self.status, &[id.to_owned()]));
        }
        // A container of `compose run` belongs to its service, but clients do not get it from DNS.
        found.sort_by_key(|candidate| !candidate.has_dns_name_of_workload());
        if let Some(first) = found.first()
            && found.iter().any(|candidate| !candidate.is_replica_of(first))
        {
            return Err(CommandError::usage(self.ambiguity(text, &found)));
        }
        Ok(found)
    }

    fn local_candidates(
        &self,
        allocations: impl IntoIterator<Item = &'a AllocationStatus>,
    ) -> Vec<Candidate> {
        allocations
            .into_iter()
            .map(|allocation| Candidate { peer: self.status.name, allocation: allocation.clone() })
            .collect()
    }

    /// Returns the best matches of all agents that answer.
    pub(super) fn search_mesh(&self, text: &str) -> Result<Vec<Candidate>, ClientError> {
        let status = self.status;
        let key = self.search_key(text);
        let mut found = self.local_candidates(render::allocations(status, std::slice::from_ref(&key)));
        // A DNS name can belong to other workloads on other nodes. For the other exact names, this node's
        // container wins.
        if !found.iter().any(|candidate| candidate.has_name_outside_dns(&key)) {
            found.extend(self.ask_other_nodes(&key)?);
        }

        found.sort_by_key(|candidate| (candidate.peer != status.name, candidate.allocation.address));
        Ok(best_matches(found, |candidate| match_allocation(&candidate.allocation, &key)))
    }

    /// Returns the containers of other nodes that match `key` in any way. Records the nodes that fail.
    fn ask_other_nodes(&self, key: &str) -> Result<Vec<Candidate>, ClientError> {
        let others =
            self.status.router.peers.iter().filter(|peer| peer.reachable && peer.name != self.status.name);
        let query = PeerQuery {
            peers: others.map(|peer| peer.name).collect(),
            query: Query::Find { container: key.to_owned() },
            timeout: FIND_TIMEOUT_SECS,
            parallel: PARALLEL_FINDS,
        };

        let mut found = Vec::new();
        self.agent.ask(query, |PeerAnswer { peer, result }| {
            match result.map(serde_json::from_value::<Vec<AllocationStatus>>) {
                Ok(Ok(allocations)) => {
                    found.extend(allocations.into_iter().map(|allocation| Candidate { peer, allocation }));
                }
                Ok(Err(error)) => self.record_failure(FailedRequest::Malformed(peer, error)),
                Err(failure) => self.record_failure(FailedRequest::Query(peer, failure)),
            }
        })?;
        Ok(found)
    }
}
