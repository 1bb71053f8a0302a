//! Parses and prints the addresses of `weave attach`, `detach`, `expose` and `hide`.

use std::net::IpAddr;
use std::str::FromStr;

use weave_proto::Cidr;

use super::client::AgentClient;
use super::error::{CommandError, CommandResult};
use super::terminal::{JsonArgs, Terminal};

/// An address in the notation of Weave Net: `[ip:]ADDRESS[/PREFIX]`, `net:CIDR` or `net:default`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AddressArg {
    choice: AddressChoice,
    /// The subnet, if the text has a prefix length.
    subnet: Option<Cidr>,
}

/// Who chooses an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AddressChoice {
    /// The agent chooses (`net:…`).
    Any,
    Fixed(IpAddr),
}

#[derive(Debug, thiserror::Error)]
#[error("write an address, such as 10.47.250.9 or ip:10.47.250.9/12, or net:default")]
pub(super) struct InvalidAddress;

impl FromStr for AddressArg {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let arg = match text.strip_prefix("net:") {
            Some(subnet) => Self::parse_subnet(subnet),
            None => Self::parse_fixed(text.strip_prefix("ip:").unwrap_or(text)),
        };
        arg.ok_or(InvalidAddress)
    }
}

impl AddressArg {
    /// Parses `CIDR` or `default`.
    fn parse_subnet(text: &str) -> Option<Self> {
        let subnet = if text == "default" { None } else { Some(text.parse().ok()?) };
        Some(Self { choice: AddressChoice::Any, subnet })
    }

    /// Parses `ADDRESS[/PREFIX]`.
    fn parse_fixed(text: &str) -> Option<Self> {
        let Some((address, prefix)) = text.split_once('/') else {
            return Some(Self { choice: AddressChoice::Fixed(text.parse().ok()?), subnet: None });
        };
        let address = address.parse().ok()?;
        let subnet = Cidr::containing(address, prefix.parse().ok()?)?;
        Some(Self { choice: AddressChoice::Fixed(address), subnet: Some(subnet) })
    }
}

/// Checks the subnets of the arguments, and returns their choices without duplicates.
pub(super) fn choices(args: &[AddressArg], agent: &AgentClient) -> CommandResult<Vec<AddressChoice>> {
    let mut choices = Vec::new();
    for arg in args {
        if let Some(subnet) = arg.subnet {
            ensure_is_pod_cidr(subnet, agent)?;
        }
        if !choices.contains(&arg.choice) {
            choices.push(arg.choice);
        }
    }
    Ok(choices)
}

/// Refuses any subnet but the pod CIDR. In Weave Net, subnets isolated containers. Here they do not
/// (docs/adr/0015), and the operator must notice that.
fn ensure_is_pod_cidr(subnet: Cidr, agent: &AgentClient) -> CommandResult {
    match agent.status()?.ipam.map(|ipam| ipam.range) {
        Some(range) if range == subnet => Ok(()),
        Some(range) => Err(CommandError::usage(format!(
            "cannot use the subnet {subnet}: all containers are in {range} and reach each other. Write an address \
             of that range without a prefix length"
        ))),
        None => Err(CommandError::not_ready("the agent is still starting")),
    }
}

/// Prints addresses in one line, as Weave Net does. With `--json`, prints the details of each in a line of
/// its own.
pub(super) fn print(
    addresses: impl IntoIterator<Item = (IpAddr, impl serde::Serialize)>,
    output: JsonArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    if output.json {
        for (_, details) in addresses {
            writeln!(terminal.out, "{}", serde_json::to_string(&details)?)?;
        }
        return Ok(());
    }

    let texts: Vec<_> = addresses.into_iter().map(|(address, _)| address.to_string()).collect();
    if !texts.is_empty() {
        writeln!(terminal.out, "{}", texts.join(" "))?;
    }
    Ok(())
}
