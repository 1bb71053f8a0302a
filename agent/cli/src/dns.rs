//! `weave dns-lookup`, `dns-args` and `weave status dns`, with the arguments of Weave Net. The commands that
//! change names are in `names`.

mod names;

use std::io;
use std::net::IpAddr;

use clap::ValueEnum;
use weave_dns::EntryChange;
use weave_proto::local::directory::{DnsRequest, DnsStatus, NameStatus};
use weave_proto::ports::DNS_ADDRESS;
use weave_settings::values::host_or_text;
use weave_status::render::Table;

use super::client::AgentClient;
use super::error::{CommandError, CommandResult};
use super::resolver::Resolver;
use super::terminal::{JsonArgs, Terminal};

pub(super) use self::names::{ADD, ADD_EXAMPLES, NameArgs, REMOVE, add, remove};

pub(super) const DNS_ARGS_HELP: &str = "\
Print the options with which a container of Docker or podman finds others by name. They are the same on all nodes. If DNS is off, \
print nothing.

  docker run --network weave $(weave dns-args) …";

/// The length of the shortest ID that `weave ps` prints, which is that of a network namespace.
const MIN_ID_LEN: usize = 10;

/// Characters that no DNS name has, but other names of containers, such as `NAMESPACE/NAME` and `NAME@ADDRESS`.
const NON_DNS_CHARACTERS: [char; 4] = ['/', ',', '[', '@'];

/// Weave Net's word in the column of containers, for a name that belongs to none.
const NO_CONTAINER: &str = "weave:extern";

const NO_DNS_MESSAGE: &str = "this agent has no DNS: it runs in Kubernetes, or with --no-dns";

/// Prints the addresses of a name, one per line. As in Weave Net, an unknown name is no failure. `from` is
/// the container that asks, in place of the node.
pub(super) fn lookup(
    agent: &AgentClient,
    name: &str,
    from: Option<&str>,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let server = DnsServer::request(agent)?.ok_or_else(|| CommandError::failed(NO_DNS_MESSAGE))?;
    let name = &host_or_text(name);
    let addresses = match from {
        Some(container) => {
            let client = local_address(agent, container)?;
            agent.dns(DnsRequest::Lookup { client, name: name.clone() })?.found
        }
        None => find_addresses(agent, &server, name)?,
    };
    if addresses.is_empty() {
        writeln!(terminal.err, "note: {name:?} has no address")?;
    }
    for address in addresses {
        writeln!(terminal.out, "{address}")?;
    }
    Ok(())
}

/// Returns an address of a container or workload of this node.
fn local_address(agent: &AgentClient, container: &str) -> CommandResult<IpAddr> {
    let status = &agent.status()?;
    let resolver = Resolver::new(agent, status);
    let local = resolver.replicas(container)?.into_iter().find(|replica| replica.peer == status.name);
    local.map(|replica| replica.allocation.address).ok_or_else(|| {
        let message = format!(
            "no container {container:?} has an address on this node: `weave ps` lists those that have"
        );
        resolver.not_local_error(message, container)
    })
}

/// Returns the addresses of a DNS name, or of the containers with another kind of name.
///
/// A DNS name gets only the server's answer, because the operator tests the server with this command. A
/// name that looks like a container's ID is tried as that first.
fn find_addresses(agent: &AgentClient, server: &DnsServer, name: &str) -> CommandResult<Vec<IpAddr>> {
    let is_dns_name = !name.contains(NON_DNS_CHARACTERS) && name.parse::<IpAddr>().is_err();
    if !is_dns_name {
        return container_addresses(agent, name);
    }

    let may_be_id = name.len() >= MIN_ID_LEN && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    if may_be_id {
        let addresses = container_addresses(agent, name)?;
        if !addresses.is_empty() {
            return Ok(addresses);
        }
    }
    server.look_up(name).map_err(|error| {
        CommandError::failed(format!("cannot look up {name:?} at {}: {error}", server.address))
    })
}

/// Returns the addresses of the named containers, in both families.
fn container_addresses(agent: &AgentClient, name: &str) -> CommandResult<Vec<IpAddr>> {
    let status = &agent.status()?;
    let resolver = Resolver::new(agent, status);
    let mut addresses = Vec::new();
    for replica in resolver.replicas(name)? {
        addresses.push(replica.allocation.address);
        addresses.extend(status.node.ipv6_twin(replica.allocation.address));
    }
    Ok(addresses)
}

/// Prints the options with which a container uses the agent's DNS server.
pub(super) fn print_args(agent: &AgentClient, terminal: &mut Terminal<'_>) -> CommandResult {
    let Some(DnsServer { domain, .. }) = DnsServer::request(agent)? else {
        return Ok(writeln!(terminal.err, "note: {NO_DNS_MESSAGE}")?);
    };
    if agent.status()?.node.hidden {
        writeln!(
            terminal.err,
            "note: containers cannot reach {DNS_ADDRESS} until `weave expose --local-only`"
        )?;
    }
    // Override Docker's ndots:0. With that, Docker's own resolver would answer short names, and it knows only
    // this node.
    Ok(writeln!(terminal.out, "--dns={DNS_ADDRESS} --dns-search={domain}. --dns-option=ndots:1")?)
}

/// The DNS server of this node's agent.
struct DnsServer {
    address: IpAddr,
    domain: String,
}

impl DnsServer {
    /// Asks the agent for its server. `None` if DNS is off.
    fn request(agent: &AgentClient) -> CommandResult<Option<Self>> {
        let DnsStatus { domain, address, .. } = agent.dns(DnsRequest::Settings)?;
        let Some(domain) = domain else { return Ok(None) };
        let Some(address) = address else {
            return Err(CommandError::not_ready(
                "the DNS server does not listen: `weave status` shows the reason",
            ));
        };
        Ok(Some(Self { address, domain }))
    }

    fn look_up(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(weave_dns::lookup(self.address, name))
    }
}

/// Lists the names of all nodes, in the columns of Weave Net.
pub(super) fn status(agent: &AgentClient, output: JsonArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let DnsStatus { domain, names, .. } = agent.dns(DnsRequest::List)?;
    if domain.is_none() {
        writeln!(terminal.err, "note: {NO_DNS_MESSAGE}")?;
    }
    if output.json {
        return terminal.print_json(&names);
    }

    let mut table = Table::default();
    for NameStatus { name, address, container, peer } in names {
        let container = container.unwrap_or_else(|| NO_CONTAINER.to_owned());
        table.row([name, address.to_string(), container, peer.to_string()]);
    }
    Ok(write!(terminal.out, "{table}")?)
}

/// What `weave resolv-conf` does with the agent's entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum ResolvConfChange {
    Add,
    Remove,
}

/// Changes `/etc/resolv.conf` for an agent whose sandbox forbids that.
pub(super) fn change_resolv_conf(change: ResolvConfChange) -> CommandResult {
    let failed = |error| CommandError::failed(format!("cannot change {}: {error}", weave_dns::RESOLV_CONF));
    let change = match change {
        ResolvConfChange::Add => EntryChange::Add,
        ResolvConfChange::Remove => EntryChange::Remove,
    };
    weave_dns::set_resolv_conf_entry(change).map_err(failed)?;
    Ok(())
}
