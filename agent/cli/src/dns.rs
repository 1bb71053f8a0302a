//! `weave dns-add`, `dns-remove`, `dns-lookup`, `dns-args` and `weave status dns`, with the arguments of
//! Weave Net.

use std::io;
use std::net::IpAddr;
use std::path::Path;

use clap::{ArgAction, Args};
use weave_os::text::trim;
use weave_proto::local::directory::{DnsRequest, DnsStatus, NameSelection, NameStatus};
use weave_proto::ports::DNS_ADDRESS;
use weave_settings::values::Url;
use weave_status::peers::host_names;
use weave_status::render::Table;

use super::attach::{AttachedContainer, find_attached};
use super::client::AgentClient;
use super::error::{CommandError, CommandResult};
use super::resolver::Resolver;
use super::terminal::{JsonArgs, Terminal};

/// `weave dns-add` and `weave dns-remove`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(disable_help_flag = true)]
pub(super) struct NameArgs {
    /// IP addresses, and then a container as for `weave attach`. Without an address, those of the container
    /// count
    #[arg(value_name = "ADDRESS|CONTAINER", required = true)]
    pub words: Vec<String>,

    /// The name, such as db or db.weave.local
    #[arg(short = 'h', long, value_name = "NAME")]
    pub name: Option<String>,

    /// Print help
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
}

pub(super) const ADD: &str = "\
Add a name that containers on all nodes can look up. A container's names end with the container. A name without a container \
stays until `weave dns-remove`, also after a reboot. A name can have several addresses, on any nodes.";

pub(super) const ADD_EXAMPLES: &str = "\
Examples:
  weave dns-add web -h shop.weave.local       a further name of the container web
  weave dns-add 192.0.2.7 -h printer          a name for another host";

pub(super) const REMOVE: &str = "\
Remove names on the node that has them. Without --name, all names of the container are removed. Addresses without a container \
lose only the names that `weave dns-add` gave them.";

pub(super) const ARGS: &str = "\
Print the options with which a container of Docker or podman finds others by name. They are the same on all nodes. If DNS is off, \
print nothing.

  docker run --network weave $(weave dns-args) …";

/// The length of the shortest ID that `weave ps` prints, which is that of a network namespace.
const MIN_ID_LEN: usize = 10;

const OFF: &str = "this agent has no DNS: it runs in Kubernetes, or with --no-dns";

pub(super) fn add(agent: &AgentClient, args: &NameArgs, run_dir: &Path) -> CommandResult {
    let NamedObjects { selections, container_names } = named_objects(agent, args, run_dir)?;
    for mut selection in selections {
        if selection.names.is_empty() {
            // Leave out the container's host name, which ends with a dot: it may be in another domain.
            selection.names.extend(container_names.iter().filter(|name| !name.ends_with('.')).cloned());
        }
        if selection.names.is_empty() {
            return Err(CommandError::usage("add the name: -h NAME"));
        }
        agent.dns(DnsRequest::Add(selection))?;
    }
    Ok(())
}

pub(super) fn remove(
    agent: &AgentClient,
    args: &NameArgs,
    run_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let selections = named_objects(agent, args, run_dir)?.selections;
    let mut has_removed = false;
    for selection in &selections {
        let response = agent.dns(DnsRequest::Remove(selection.clone()))?;
        has_removed |= !response.unchanged;
    }
    if has_removed {
        return Ok(());
    }

    ensure_absent(agent, &selections)?;
    // The name is absent, as the operator wants. Weave Net and all releases exit with 0 here, and scripts
    // rely on that.
    terminal.print_notes(["nothing was removed, because there is no such name"]);
    Ok(())
}

/// Returns an error if the mesh still has a selected name. The error says how to remove it.
fn ensure_absent(agent: &AgentClient, selections: &[NameSelection]) -> CommandResult {
    let DnsStatus { domain, names, .. } = agent.dns(DnsRequest::List)?;
    let domain = domain.unwrap_or_default();
    let is_selected =
        |listed: &&NameStatus| selections.iter().any(|selection| selects(selection, listed, &domain));
    let Some(kept) = names.iter().find(is_selected) else { return Ok(()) };

    let node = host_names(&agent.status()?).remove(&kept.peer).unwrap_or_else(|| kept.peer.to_string());
    let with_container = match &kept.container {
        Some(id) => format!(", with the container {id} as the last word"),
        None => String::new(),
    };
    Err(CommandError::failed(format!(
        "nothing was removed: for the name {}, run the command on {node}{with_container}",
        kept.name
    )))
}

fn selects(selection: &NameSelection, listed: &NameStatus, domain: &str) -> bool {
    let absolute = format!("{}.{domain}.", listed.name);
    let is_named = selection
        .names
        .iter()
        .any(|name| name.eq_ignore_ascii_case(&listed.name) || name.eq_ignore_ascii_case(&absolute));
    selection.addresses.contains(&listed.address) && (selection.names.is_empty() || is_named)
}

/// The addresses, the container and the DNS name of a command line, in the form of requests to the agent.
struct NamedObjects {
    /// One selection per interface of the container, or a single one without a container.
    selections: Vec<NameSelection>,
    /// The names that the container has from its runtime.
    container_names: Vec<String>,
}

fn named_objects(agent: &AgentClient, args: &NameArgs, run_dir: &Path) -> CommandResult<NamedObjects> {
    // The first words are addresses. A prefix length is ignored.
    let addresses: Vec<IpAddr> =
        args.words.iter().map_while(|word| trim(word).split('/').next()?.parse().ok()).collect();
    let other_words = &args.words[addresses.len()..];

    let names = args.name.iter().map(|name| absolute_if_dotted(trim(name))).collect();
    let selection = NameSelection { attachment: None, names, addresses };
    match other_words {
        [] => Ok(NamedObjects { selections: vec![selection], container_names: Vec::new() }),
        [container] => {
            let AttachedContainer { interfaces, names } = find_attached(agent, container, run_dir)?;
            let for_interface = |key| NameSelection { attachment: Some(key), ..selection.clone() };
            Ok(NamedObjects {
                selections: interfaces.into_iter().map(for_interface).collect(),
                container_names: names,
            })
        }
        [word, ..] => Err(CommandError::usage(format!(
            "{word:?} is not an IP address, and only the last word can be a container"
        ))),
    }
}

/// Makes a name with dots absolute, by a final dot. The agent then refuses it if it is in another domain.
fn absolute_if_dotted(name: &str) -> String {
    if name.contains('.') { format!("{}.", name.trim_end_matches('.')) } else { name.to_owned() }
}

/// Prints the addresses of a name, one per line. As in Weave Net, an unknown name is no failure.
pub(super) fn lookup(agent: &AgentClient, name: &str, terminal: &mut Terminal<'_>) -> CommandResult {
    let server = DnsServer::request(agent)?.ok_or_else(|| CommandError::failed(OFF))?;
    let name = Url::parse(name).map_or_else(|| trim(name), |url| url.host);
    let addresses = find_addresses(agent, &server, name)?;
    if addresses.is_empty() {
        writeln!(terminal.err, "note: {name:?} has no address")?;
    }
    for address in addresses {
        writeln!(terminal.out, "{address}")?;
    }
    Ok(())
}

/// Returns the addresses of a DNS name, or of the containers with another kind of name.
///
/// A DNS name gets only the server's answer, because the operator tests the server with this command.
fn find_addresses(agent: &AgentClient, server: &DnsServer, name: &str) -> CommandResult<Vec<IpAddr>> {
    let is_dns_name = !name.contains(['/', ',', '[', '@']) && name.parse::<IpAddr>().is_err();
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
    let resolver = Resolver { agent, status };
    let mut addresses = Vec::new();
    for replica in resolver.replicas(name)? {
        addresses.push(replica.allocation.address);
        addresses.extend(status.node.ipv6_twin(replica.allocation.address));
    }
    Ok(addresses)
}

pub(super) fn args(agent: &AgentClient, terminal: &mut Terminal<'_>) -> CommandResult {
    let Some(DnsServer { domain, .. }) = DnsServer::request(agent)? else {
        return Ok(writeln!(terminal.err, "note: {OFF}")?);
    };
    if agent.status()?.node.hidden {
        writeln!(terminal.err, "note: containers cannot reach {DNS_ADDRESS} until `weave expose`")?;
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
        writeln!(terminal.err, "note: {OFF}")?;
    }
    if output.json {
        return terminal.print_json(&names);
    }

    let mut table = Table::default();
    for NameStatus { name, address, container, peer } in names {
        let container = container.unwrap_or_else(|| "weave:extern".to_owned());
        table.row([name, address.to_string(), container, peer.to_string()]);
    }
    Ok(write!(terminal.out, "{table}")?)
}

/// Changes `/etc/resolv.conf` for an agent whose sandbox forbids that.
pub(super) fn set_resolv_conf_entry(has_entry: bool) -> CommandResult {
    let failed = |error| CommandError::failed(format!("cannot change {}: {error}", weave_dns::RESOLV_CONF));
    weave_dns::set_resolv_conf_entry(has_entry).map(drop).map_err(failed)
}
