//! `weave expose` and `weave hide`: open and close the node's own address in the network, and add and remove
//! extra ones.
//!
//! In Weave Net a node had an address only after `weave expose`. Here it always has one, because it is the
//! gateway of the node's containers. So `weave hide` closes it by a firewall rule.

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

/// `weave expose` and `weave hide`.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub(super) struct ExposeArgs {
    /// Extra addresses of this node, such as 10.47.250.1. `net:default` is the node's own address
    #[arg(value_name = "ADDRESS")]
    pub addresses: Vec<AddressArg>,

    #[command(flatten)]
    pub output: JsonArgs,
}

pub(super) const EXPOSE: &str = "\
Let containers on all nodes reach this node by its own address in the network, and print the address. A node is exposed \
from the start, until `weave hide`. The command waits up to 10 seconds for an agent that is starting.

With an ADDRESS, give the node this extra address instead. It can be any free address of the pod CIDR. It stays after \
restarts, until `weave hide`. Nodes of Kubernetes cannot have extra addresses.

Hosts without weave can reach the containers through this node: give them a route to the pod CIDR by one of this node's \
other addresses.";

pub(super) const EXPOSE_EXAMPLES: &str = "\
Examples:
  ip=$(weave expose)
  weave expose 10.47.250.1                           an address that can move to another node later
  host9# ip route add 10.32.0.0/12 via 192.0.2.1     on a host without weave; 192.0.2.1 is this node";

pub(super) const HIDE: &str = "\
Close this node's own address in the network to containers, and print the address. It stays closed after restarts, until \
`weave expose`. Existing connections continue.

The node's extra addresses are removed and printed, too. Their connections end. With an ADDRESS, only that one is closed \
or removed.

Containers keep their network. This node still reaches them, and other nodes still reach this one. The command is no \
firewall: published ports and the node's other addresses stay open, and containers of other networks are not affected.";

pub(super) fn expose(agent: &AgentClient, args: &ExposeArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let before = wait_for_addresses(agent)?;
    let own = before.own;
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

pub(super) fn hide(agent: &AgentClient, args: &ExposeArgs, terminal: &mut Terminal<'_>) -> CommandResult {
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
    const CLOSED: &str =
        "containers that ask this node's DNS server resolve no names now; `weave expose` opens it again";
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
    args: &ExposeArgs,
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

fn print(addresses: Vec<IpAddr>, args: &ExposeArgs, terminal: &mut Terminal<'_>) -> CommandResult {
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
