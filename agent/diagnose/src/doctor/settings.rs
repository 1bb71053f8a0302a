//! The check of `weave doctor` for kernel settings that the agent does not change itself.
//!
//! The agent enables forwarding, and keeps the settings of its own devices right (`weave_node::net`). The
//! settings below belong to the operator.

use std::io;
use std::ops::RangeInclusive;

use weave_node::net::mtu;

use super::{Finding, Fix, Node, or_ok};
use crate::optional_files::{read, read_number};

const CHECK: &str = "kernel settings";
/// Ports that programs get only if they ask for them.
const RESERVED_PORTS: &str = "net/ipv4/ip_local_reserved_ports";

pub(super) fn check(node: &Node) -> Vec<Finding> {
    let uplink = match mtu::underlay(node.names, &[]) {
        Ok(underlay) => underlay.device,
        Err(error) => return vec![Finding::from_error(CHECK, error.to_string())],
    };

    let forwarding = uplink.map(|device| forwarding(node, &device));
    let mut found = Vec::new();
    for result in forwarding.into_iter().chain([ports(node)]) {
        match result {
            Ok(fault) => found.extend(fault),
            Err(error) => found.push(Finding::from_error(CHECK, error.to_string())),
        }
    }
    or_ok(found, CHECK, "they suit the agent")
}

fn fix(node: &Node, setting: &str, value: String) -> Fix {
    Fix::KernelSetting { path: node.proc_sys.join(setting), value }
}

/// Finds out whether the kernel drops packets from other networks to pods. Each device has its own switch.
/// The agent sets them itself while `ip_forward` is off.
fn forwarding(node: &Node, device: &str) -> io::Result<Option<Finding>> {
    let setting = format!("net/ipv4/conf/{device}/forwarding");
    let is_off_for_device = read_number(&node.proc_sys.join(&setting))? == Some(0);
    let is_on_for_node = read_number(&node.proc_sys.join("net/ipv4/ip_forward"))? == Some(1);
    if !(is_off_for_device && is_on_for_node) {
        return Ok(None);
    }
    let text = format!(
        "packets that arrive at {device} are not forwarded, so pods get no replies from other networks"
    );
    let remedy = format!(
        "run `sysctl -w {setting}=1`, and remove the setting from /etc/sysctl.d and IPv4Forwarding= from the files of \
         systemd-networkd"
    );
    Ok(Some(Finding::problem(CHECK, text, remedy).fixed_by(fix(node, &setting, "1".to_owned()))))
}

/// Finds out whether any program can get one of the agent's ports by chance. Then the agent cannot start.
pub(super) fn ports(node: &Node) -> io::Result<Option<Finding>> {
    let Some(given_out) = ephemeral_ports(node)? else { return Ok(None) };
    // A kernel without the setting reserves no ports.
    let reserved = read(&node.proc_sys.join(RESERVED_PORTS))?.unwrap_or_default();
    let mut own_ports = node.ports().into_iter().flatten();
    if !own_ports.any(|port| given_out.contains(&port) && !is_in_list(port, &reserved)) {
        return Ok(None);
    }

    let own = node.port_list();
    let value = if reserved.is_empty() { own } else { format!("{reserved},{own}") };
    let text = format!(
        "any program may get one of the agent's ports, because the kernel gives out {} to {}. Then the agent cannot start",
        given_out.start(),
        given_out.end()
    );
    let remedy = format!(
        "run `sysctl -w {RESERVED_PORTS}={value}`, and write the setting to /etc/sysctl.d for the next boot"
    );
    Ok(Some(Finding::warning(CHECK, text, remedy).fixed_by(fix(node, RESERVED_PORTS, value))))
}

/// Returns the ports from which the kernel chooses if a program asks for any. `None` without that setting.
fn ephemeral_ports(node: &Node) -> io::Result<Option<RangeInclusive<u16>>> {
    let path = node.proc_sys.join("net/ipv4/ip_local_port_range");
    let Some(text) = read(&path)? else { return Ok(None) };
    if let Some((first, last)) = text.split_once(char::is_whitespace)
        && let (Ok(first), Ok(last)) = (first.parse(), last.trim().parse())
    {
        return Ok(Some(first..=last));
    }
    let message = format!("{} has no range of ports: {text:?}", path.display());
    Err(io::Error::new(io::ErrorKind::InvalidData, message))
}

/// Returns whether a list of the form `80,7000-7010` contains the port.
fn is_in_list(port: u16, list: &str) -> bool {
    list.split(',').filter_map(parse_port_range).any(|ports| ports.contains(&port))
}

fn parse_port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}
