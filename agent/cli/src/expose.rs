//! `weave expose` and `weave hide`: open and close the node's own programs to containers, and add and remove
//! extra addresses.
//!
//! In Weave Net a node had an address only after `weave expose`. Here it always has one, because it is the
//! gateway of the node's containers. So firewall rules decide which containers reach it.

use std::net::IpAddr;
use std::time::Instant;

use serde::Serialize;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::local::control::Request;
use weave_proto::local::directory::DnsRequest;
use weave_proto::local::status::Status;

use super::address::{self, AddressArg, AddressChoice};
use super::client::{AgentClient, ClientError};
use super::error::{CommandError, CommandResult};
use super::prime::{POLL_INTERVAL, START_TIMEOUT};
use super::terminal::{JsonArgs, Terminal};

/// `weave expose`.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub(super) struct ExposeArgs {
    /// Admit only this node's own containers, which is the default on hosts
    #[arg(long, conflicts_with = "addresses")]
    pub local_only: bool,

    #[command(flatten)]
    pub common: AddressArgs,
}

/// What `weave expose` and `weave hide` have in common.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub(super) struct AddressArgs {
    /// Extra addresses of this node, such as 10.47.250.1. `net:default` is the node's own address
    #[arg(value_name = "ADDRESS")]
    pub addresses: Vec<AddressArg>,

    #[command(flatten)]
    pub output: JsonArgs,
}

pub(super) const EXPOSE: &str = "\
Let the containers of all nodes reach this node's own programs, such as its SSH server, and print its address in the network. \
Until then, only other nodes and this node's own containers reach them, except in Kubernetes. The node stays exposed after \
restarts, until `weave expose --local-only` or `weave hide`. The command waits up to 10 seconds for an agent that is starting.

With an ADDRESS, give the node this extra address instead, at which the containers of all nodes reach it. It can be any free \
address of the pod CIDR. It stays after restarts, until `weave hide`. Nodes of Kubernetes cannot have extra addresses.";

pub(super) const EXPOSE_EXAMPLES: &str = "\
Examples:
  ip=$(weave expose)
  weave expose --local-only    return to the default
  weave expose 10.47.250.1     an address that can move to another node later";

pub(super) const HIDE: &str = "\
Close this node's own address in the network to all containers, also its own, and print the address. It stays closed after \
restarts, until `weave expose`. Existing connections of this node's containers continue.

The node's extra addresses are removed and printed, too. Their connections end. With an ADDRESS, only that one is closed \
or removed.

Containers keep their network. This node still reaches them, and other nodes still reach this one. The command is no \
firewall: published ports and the node's addresses in other networks stay open, and containers of other networks are not affected.";

pub(super) fn expose(agent: &AgentClient, args: &ExposeArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let ExposeArgs { local_only, common: args } = args;
    let before = wait_for_addresses(agent)?;
    let own = before.own;
    if *local_only {
        agent.execute(&Request::ExposeLocally {})?;
        let still_open =
            |address| format!("all containers still reach {address}, until `weave hide {address}`");
        terminal.print_notes(before.extra.iter().map(still_open));
        return print(vec![own], args, terminal);
    }
    let named = named_addresses(agent, args, own)?.unwrap_or_else(|| vec![own]);
    if let Err(OpenFailure { error, added }) = open_all(agent, &named, &before) {
        roll_back(agent, &added, terminal);
        return Err(error.into());
    }
    print(named, args, terminal)
}

struct OpenFailure {
    error: ClientError,
    /// The extra addresses that the node may have got until the error.
    added: Vec<IpAddr>,
}

/// Adds the extra addresses among `addresses`, and then opens the node's own if it is among them. Stops at
/// the first error.
fn open_all(agent: &AgentClient, addresses: &[IpAddr], before: &NodeAddresses) -> Result<(), OpenFailure> {
    let mut added = Vec::new();
    for &address in addresses.iter().filter(|&&address| address != before.own) {
        // A request that fails can still have added its address, for example if only the response is late.
        if !before.extra.contains(&address) {
            added.push(address);
        }
        if let Err(error) = agent.execute(&Request::AddAddress { address }) {
            return Err(OpenFailure { error, added });
        }
    }
    if addresses.contains(&before.own) {
        agent.execute(&Request::Expose {}).map_err(|error| OpenFailure { error, added })?;
    }
    Ok(())
}

/// Removes extra addresses, and prints a note for each failure. For the agent, an absent address is no error.
fn roll_back(agent: &AgentClient, addresses: &[IpAddr], terminal: &mut Terminal<'_>) {
    for &address in addresses {
        if let Err(error) = agent.execute(&Request::RemoveAddress { address }) {
            terminal.print_notes([format!("this node may keep {address}: {error}")]);
        }
    }
}

pub(super) fn hide(agent: &AgentClient, args: &AddressArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let NodeAddresses { own, extra } = wait_for_addresses(agent)?;
    let all = [vec![own], extra].concat();
    let named = named_addresses(agent, args, own)?.unwrap_or_else(|| all.clone());
    let (present, absent): (Vec<_>, Vec<_>) = named.into_iter().partition(|address| all.contains(address));
    // An absent address is no error, because scripts for Weave Net repeat the command.
    for address in absent {
        writeln!(terminal.err, "weave: this node does not have {address}; `weave ps` lists its addresses")?;
    }

    let CloseOutcome { closed, first_error } = close_all(agent, &present, own);
    if closed.contains(&own) {
        terminal.print_notes(dns_note(agent));
    }
    let printed = print(closed, args, terminal);
    // An address that stays open matters more than a failure to print.
    match first_error {
        Some(error) => Err(error.into()),
        None => printed,
    }
}

struct CloseOutcome {
    closed: Vec<IpAddr>,
    first_error: Option<ClientError>,
}

/// Closes the node's `own` address, and removes the extra ones. Continues after an error.
fn close_all(agent: &AgentClient, addresses: &[IpAddr], own: IpAddr) -> CloseOutcome {
    let mut closed = Vec::new();
    let mut first_error = None;
    for &address in addresses {
        let request = if address == own { Request::Hide {} } else { Request::RemoveAddress { address } };
        match agent.execute(&request) {
            Ok(_) => closed.push(address),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    CloseOutcome { closed, first_error }
}

/// Returns the note that hiding the node has also closed its DNS server. `None` if DNS is off.
fn dns_note(agent: &AgentClient) -> Option<String> {
    const CLOSED: &str = "containers that ask this node's DNS server resolve no names now; `weave expose --local-only` opens it again";
    match agent.dns(DnsRequest::Settings) {
        Ok(dns) if dns.domain.is_some() => Some(CLOSED.to_owned()),
        Ok(_) => None,
        Err(error) => Some(format!("cannot tell whether this closes a DNS server: {error}")),
    }
}

/// Returns the addresses on the command line. `None` if it has none. `net:default` stands for the node's `own`
/// address.
fn named_addresses(
    agent: &AgentClient,
    args: &AddressArgs,
    own: IpAddr,
) -> CommandResult<Option<Vec<IpAddr>>> {
    if args.addresses.is_empty() {
        return Ok(None);
    }
    let mut addresses = Vec::new();
    for choice in address::choices(&args.addresses, agent)? {
        addresses.push(match choice {
            AddressChoice::Fixed(address) => address,
            AddressChoice::Any => own,
        });
    }
    Ok(Some(addresses))
}

/// One line of `--json`.
#[derive(Serialize)]
struct JsonLine {
    address: IpAddr,
}

fn print(addresses: Vec<IpAddr>, args: &AddressArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let with_details = addresses.into_iter().map(|address| (address, JsonLine { address }));
    address::print(with_details, args.output, terminal)
}

struct NodeAddresses {
    own: IpAddr,
    /// The addresses that `weave expose` has added.
    extra: Vec<IpAddr>,
}

impl NodeAddresses {
    /// Returns `None` if the node has no address yet.
    fn from_status(status: &Status) -> Option<Self> {
        let own = status.node.address?;
        // The allocator also knows addresses that the kernel does not have yet.
        let node = AttachmentKey::expose().container;
        let allocations = status.ipam.iter().flat_map(|ipam| &ipam.allocations);
        let extra =
            allocations.filter(|allocation| allocation.container == node && allocation.address != own);
        Some(Self { own, extra: extra.map(|allocation| allocation.address).collect() })
    }
}

/// Returns the node's addresses. Waits for an agent that is starting.
fn wait_for_addresses(agent: &AgentClient) -> CommandResult<NodeAddresses> {
    let started = Instant::now();
    loop {
        let temporary_error = match agent.status() {
            Ok(status) => match NodeAddresses::from_status(&status) {
                Some(addresses) => return Ok(addresses),
                None => {
                    let reason = status.waiting_for.join("; ");
                    CommandError::not_ready(format!("this node has no address yet: {reason}"))
                }
            },
            Err(error @ ClientError::NotRunning { .. }) => error.into(),
            Err(error) => return Err(error.into()),
        };
        if started.elapsed() > START_TIMEOUT {
            return Err(temporary_error);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
