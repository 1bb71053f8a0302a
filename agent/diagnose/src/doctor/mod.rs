//! Examines a node and says what helps, for `weave doctor`.
//!
//! The checks also work without a running agent: before the installation, and when the agent does not start.
//! Each check looks for one kind of fault that has stopped pod networks before:
//!
//! | check | finds |
//! |---|---|
//! | `agent` | what the running agent reports itself |
//! | `kernel`, `tun` | an old kernel, and missing modules |
//! | `ports`, `range` | another program's UDP port, and a route that overlaps the range of pods |
//! | `firewall` | firewalls that keep other nodes away from the agent's ports |
//! | `nat` | the NAT that the node is behind, and the peers that are relayed because of NAT or a network without UDP |
//! | `iptables` | rules in both variants of iptables |
//! | `mtu` | large packets that the network between the nodes loses |
//! | `kernel settings` | settings of the operator that stop packets of pods, or the agent's start |
//! | `clock` | a clock that differs from those of other nodes |
//! | `cni` | a missing plugin, and another network's file that the container runtime uses instead |
//! | `leftovers` | devices and rules of networks that ran here before |
//! | `kube-proxy` | settings that hide pods' addresses |
//! | `network managers`, `udev` | programs that may change the agent's devices |
//! | `connections`, `disk` | a full connection table, and a full disk |
//!
//! A check changes nothing. Some findings have a [`Fix`], which is safe while pods are connected.

mod agent;
mod clock;
mod cni;
mod connections;
mod disk;
mod finding;
mod firewall;
mod kernel;
pub mod kube_proxy;
mod leftovers;
mod managers;
mod mtu;
mod network;
mod node;
mod settings;
mod systemd;
#[cfg(test)]
mod tests;
mod tun;

use self::finding::or_ok;

pub use self::cni::has_only_docker;
pub use self::finding::{ConfigFile, Finding, Fix, Severity};
pub use self::node::{AgentState, Node, PeerClock};

/// Runs all checks. Omits a problem of the agent's status if a check reports the same text.
pub fn examine(node: &Node) -> Vec<Finding> {
    let checks = [
        kernel::features,
        tun::check,
        network::ports,
        network::range,
        firewall::check,
        network::nat,
        network::iptables,
        mtu::check,
        settings::check,
        clock::check,
        cni::check,
        leftovers::check,
        kube_proxy::check,
        managers::network_managers,
        managers::udev,
        connections::check,
        disk::check,
    ];
    let of_node: Vec<_> = checks.iter().flat_map(|check| check(node)).collect();
    // The agent warns of some faults, too, but without the command that repairs them.
    let mut of_agent = agent::check(node);
    of_agent.retain(|reported| of_node.iter().all(|found| found.text != reported.text));
    [of_agent, of_node].concat()
}

/// Returns whether a name matches a pattern. A star at the pattern's end stands for any rest of the name.
fn matches_pattern(name: &str, pattern: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == name, |prefix| name.starts_with(prefix))
}
