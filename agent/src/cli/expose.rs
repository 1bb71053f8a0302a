//! `weave expose` and `weave hide`: open and close the node's own address in the network.
//!
//! In Weave Net a node had such an address only after `weave expose`. Here it always has one, because it is the gateway of
//! the node's containers. So `weave hide` closes it by a firewall rule.

use std::net::IpAddr;
use std::time::Instant;

use serde_json::json;
use weave_proto::local::control::Request;
use weave_proto::local::status::{NodeStatus, Status};

use super::address::AddressArg;
use super::args::JsonArgs;
use super::client::{AgentClient, ClientError};
use super::{CommandError, Exit, POLL_INTERVAL, START_TIMEOUT, Terminal};

/// `weave expose` and `weave hide`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::Args)]
pub struct ExposeArgs {
    /// The address that scripts for Weave Net name here. It must be the node's own.
    #[arg(value_name = "ADDRESS", hide = true)]
    pub address: Option<AddressArg>,

    /// How to print.
    #[command(flatten)]
    pub output: JsonArgs,
}

pub(super) const EXPOSE: &str = "\
Let containers on all nodes reach this node by its own address in the network, and print the address. A node is exposed \
from the start, until `weave hide`. The command waits up to 10 seconds for an agent that is starting.

Hosts without weave can reach the containers through this node: give them a route to the range by one of this node's \
other addresses.";

pub(super) const EXPOSE_EXAMPLES: &str = "\
Examples:
  ip=$(weave expose)
  host9# ip route add 10.32.0.0/12 via 192.0.2.1     on a host without weave; 192.0.2.1 is this node";

pub(super) const HIDE: &str = "\
Close this node's own address in the network to containers, and print the address. It stays closed after restarts, until \
`weave expose`. Existing connections continue.

Containers keep their network. This node still reaches them, and other nodes still reach this one. The command is no \
firewall: published ports and the node's other addresses stay open, and containers of other networks are not affected.";

/// Sends the request to expose or to hide the node, and prints the node's address.
pub(super) fn run(
    agent: &AgentClient,
    request: &Request,
    args: ExposeArgs,
    terminal: &mut Terminal<'_>,
) -> Result<(), CommandError> {
    let address = wait_for_address(agent)?;
    if let Some(other) = AddressArg::resolve(args.address, agent)?.filter(|named| *named != address) {
        let message = format!(
            "cannot use {other}: this node has one address, {address}, which is the gateway of its containers. Leave the \
             address out"
        );
        return Err(CommandError::Message(Exit::Usage, message));
    }
    agent.execute(request)?;
    let text = if args.output.json { json!({ "address": address }).to_string() } else { address.to_string() };
    Ok(writeln!(terminal.out, "{text}")?)
}

fn wait_for_address(agent: &AgentClient) -> Result<IpAddr, CommandError> {
    let started = Instant::now();
    loop {
        let error = match agent.status() {
            Ok(Status { node: NodeStatus { address: Some(address), .. }, .. }) => return Ok(address),
            Ok(status) => {
                let reason = status.waiting_for.join("; ");
                CommandError::Message(Exit::NotReady, format!("this node has no address yet: {reason}"))
            }
            Err(error @ ClientError::NotRunning(_)) => error.into(),
            Err(error) => return Err(error.into()),
        };
        if started.elapsed() > START_TIMEOUT {
            return Err(error);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
