//! The check of `weave doctor` for kernel settings that the agent does not change itself.
//!
//! The agent keeps `ip_forward` and the settings of its own devices right (`weave_node::net::sysctl`). The
//! settings below belong to the operator.

use std::ops::RangeInclusive;

use weave_node::net::mtu;

use super::files::read;
use super::{Finding, Fix, Node, or_ok};

const CHECK: &str = "kernel settings";
/// Ports that programs get only if they ask for them.
const RESERVED_PORTS: &str = "net/ipv4/ip_local_reserved_ports";

pub(super) fn check(node: &Node) -> Vec<Finding> {
    let uplink = match mtu::underlay(node.names, &[]) {
        Ok(underlay) => underlay.device,
        Err(error) => return vec![Finding::from_error(CHECK, error.to_string())],
    };

    let mut found = Vec::new();
    if let Some(device) = uplink {
        found.extend(forwarding(node, &device));
    }
    found.extend(ports(node));
    or_ok(found, CHECK, "they suit the agent")
}

fn read_setting(node: &Node, setting: &str) -> Option<String> {
    read(&node.proc_sys.join(setting))
}

/// Reads a setting that is 0 or 1. `None` if the kernel lacks it, or if it has another value.
fn read_switch(node: &Node, setting: &str) -> Option<bool> {
    match read_setting(node, setting)?.parse::<u8>() {
        Ok(0) => Some(false),
        Ok(1) => Some(true),
        Ok(_) | Err(_) => None,
    }
}

fn fix(node: &Node, setting: &str, value: String) -> Fix {
    Fix::KernelSetting { path: node.proc_sys.join(setting), value }
}

/// Finds out whether the kernel drops packets from other networks to pods. Each device has its own switch.
/// The agent turns all of them on if `ip_forward` is off when it starts.
fn forwarding(node: &Node, device: &str) -> Option<Finding> {
    let setting = format!("net/ipv4/conf/{device}/forwarding");
    let forwards_on_device = read_switch(node, &setting)?;
    let forwards_on_node = read_switch(node, "net/ipv4/ip_forward")?;
    if forwards_on_device || !forwards_on_node {
        return None;
    }
    let text = format!(
        "packets that arrive at {device} are not forwarded, so pods get no replies from other networks"
    );
    let remedy = format!(
        "run `sysctl -w {setting}=1`, and remove the setting from /etc/sysctl.d and IPv4Forwarding= from the files of \
         systemd-networkd"
    );
    Some(Finding::problem(CHECK, text, remedy).fixed_by(fix(node, &setting, "1".to_owned())))
}

/// Finds out whether any program can get one of the agent's ports by chance. Then the agent cannot start.
pub(super) fn ports(node: &Node) -> Option<Finding> {
    let given_out = ephemeral_ports(node)?;
    // A kernel without the setting reserves no ports.
    let reserved = read_setting(node, RESERVED_PORTS).unwrap_or_default();
    let mut own_ports = node.ports().into_iter().flatten();
    if !own_ports.any(|port| given_out.contains(&port) && !is_in_list(port, &reserved)) {
        return None;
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
    Some(Finding::warning(CHECK, text, remedy).fixed_by(fix(node, RESERVED_PORTS, value)))
}

/// Returns the ports from which the kernel chooses if a program asks for any.
fn ephemeral_ports(node: &Node) -> Option<RangeInclusive<u16>> {
    let range = read_setting(node, "net/ipv4/ip_local_port_range")?;
    let (first, last) = range.split_once(char::is_whitespace)?;
    Some(first.parse().ok()?..=last.trim().parse().ok()?)
}

/// Returns whether a list of the form `80,7000-7010` contains the port.
fn is_in_list(port: u16, list: &str) -> bool {
    list.split(',').filter_map(parse_port_range).any(|ports| ports.contains(&port))
}

fn parse_port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}
