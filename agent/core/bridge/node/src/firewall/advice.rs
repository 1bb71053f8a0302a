//! Says what another firewall drops, and with which command the operator lets it pass.
//!
//! firewalld and ufw get their own commands, because they forget other rules at a reload or a boot. The
//! commands match pods by their source address. That is safe, because the agent's table drops packets from
//! other networks with such a source.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;

use weave_proto::{Cidr, Names};

use super::foreign::{FilterHook, ForeignChain, Manager};
use super::programs::DOCKER_USER;

const LOOSEN_REVERSE_PATH: &str = "a strict reverse-path rule denies them, because pods send by the bridge and receive by \
     their own ports. Make it loose: add --loose to iptables' match rpfilter, or remove \". iif\" from nftables' \"fib saddr\". On \
     NixOS, set networking.firewall.checkReversePath = \"loose\"";
const FIND_OTHER_FILTER: &str =
    "look for the rule with `ip rule`, `tc filter show` and `ebtables-legacy -L`, and exempt pods from it";

/// A kind of packets that pods send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Traffic {
    /// Packets to other pods, and to other networks.
    Forwarded,
    /// Packets to other pods.
    BetweenPods,
    /// Packets to other networks.
    ToOutside,
    /// Queries to the agent's DNS server.
    Dns,
}

/// Packets of pods that another firewall drops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blockage {
    /// The kind of packets.
    pub traffic: Traffic,
    /// The addresses of pods in the affected family.
    pub range: Cidr,
    /// The names of the agent's devices.
    pub names: &'static Names,
    /// Where the packets end.
    pub hook: FilterHook,
    /// The chains of which one drops the packets. Empty if the agent knows none that can.
    pub suspects: Vec<ForeignChain>,
    /// `None` if the rule that drops the packets is unknown.
    pub cause: Option<Cause>,
}

/// The rule that drops packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cause {
    /// One of the operator's rules in the chain FORWARD, or in a chain that it leads to.
    Denial(Denial),
    /// A rule that demands that the route back leads to the input device (docs/adr/0011).
    StrictReversePath,
}

/// A rule of iptables that denies packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Denial {
    /// The variant of iptables.
    pub(super) program: &'static str,
    /// The rule, as `iptables -S` shows it.
    pub(super) rule: String,
    pub(super) chain: String,
    /// Its number in the chain, from 1.
    pub(super) position: usize,
}

impl Blockage {
    /// Returns whether pods cannot reach each other.
    pub const fn separates_pods(&self) -> bool {
        matches!(self.traffic, Traffic::Forwarded | Traffic::BetweenPods)
    }

    /// Names the packets and the chains.
    pub fn reason(&self) -> String {
        let family = if self.range.first().is_ipv4() { "" } else { "IPv6 " };
        let packets = match self.traffic {
            Traffic::Forwarded => format!("forwarded {family}packets of pods"),
            Traffic::BetweenPods => format!("forwarded {family}packets between pods"),
            Traffic::ToOutside => format!("forwarded {family}packets from pods to other networks"),
            Traffic::Dns => "DNS queries of pods to the agent".to_owned(),
        };
        if self.suspects.is_empty() {
            return format!("{packets}, but not in a chain that the agent can read");
        }
        let suspects: Vec<_> = self.suspects.iter().map(ToString::to_string).collect();
        format!("{packets}, in the chain {}", suspects.join(" or "))
    }

    /// Says what helps. Commands are in backticks.
    pub fn remedy(&self) -> String {
        match &self.cause {
            Some(Cause::Denial(denial)) => return self.exemption(denial),
            Some(Cause::StrictReversePath) => return LOOSEN_REVERSE_PATH.to_owned(),
            None if self.suspects.is_empty() => return FIND_OTHER_FILTER.to_owned(),
            None => {}
        }
        let range = self.range;
        let mut text = match self.traffic {
            Traffic::Forwarded | Traffic::ToOutside => {
                format!(
                    "accept connections from {range} there, and the replies to them, before any rule that denies them"
                )
            }
            Traffic::BetweenPods => {
                format!("accept connections within {range} there, before any rule that denies them")
            }
            Traffic::Dns => format!("accept UDP and TCP from {range} to port 53 there"),
        };

        // The commands of these programs do not change their chains in other hooks.
        if !matches!(self.hook, FilterHook::Forward | FilterHook::Input) {
            return text;
        }
        let managers: BTreeSet<_> = self.suspects.iter().filter_map(ForeignChain::manager).collect();
        for manager in managers {
            text += &match manager {
                Manager::Firewalld => format!(". With firewalld, run `{}`", self.firewalld_command()),
                Manager::Ufw => format!(". With ufw, run `{}`", self.ufw_command()),
            };
        }
        text
    }

    /// Says how to exempt pods from one rule. The rules before it keep applying to them.
    fn exemption(&self, Denial { program, rule, chain, position }: &Denial) -> String {
        let cause = format!("the rule \"{rule}\" denies them");
        if chain.starts_with("ufw") {
            return format!(
                "{cause}. If that is not intended, delete it: `ufw status numbered` shows its number"
            );
        }
        let range = self.range;
        let insert = format!("{program} -I {chain} {position}");
        // Docker's own rules follow that chain, and must still apply.
        let target = if chain == DOCKER_USER { "RETURN" } else { "ACCEPT" };
        let commands = if self.traffic == Traffic::BetweenPods {
            format!("{insert} -s {range} -d {range} -j {target}")
        } else {
            format!(
                "{insert} -s {range} -j {target}; \
                 {insert} -d {range} -m conntrack --ctstate RELATED,ESTABLISHED -j {target}"
            )
        };
        format!("{cause}. To exempt pods from it and from the rules after it, run `{commands}`")
    }

    fn ufw_command(&self) -> String {
        let range = self.range;
        match self.traffic {
            Traffic::Forwarded | Traffic::ToOutside => format!("ufw route allow from {range}"),
            Traffic::BetweenPods => format!("ufw route allow from {range} to {range}"),
            Traffic::Dns => format!("ufw allow in on {} to {range} port 53", self.names.bridge),
        }
    }

    /// Leaves pods in the bridge's zone, which decides on the node's ports. A policy from ANY to ANY excludes
    /// the node.
    fn firewalld_command(&self) -> String {
        let range = self.range;
        let family = if range.first().is_ipv4() { "ipv4" } else { "ipv6" };
        let destination = match self.traffic {
            Traffic::Forwarded | Traffic::ToOutside => String::new(),
            Traffic::BetweenPods => format!(" destination address={range}"),
            Traffic::Dns => format!(" destination address={range} service name=dns"),
        };
        let rule =
            format!("--add-rich-rule='rule family={family} source address={range}{destination} accept'");
        if self.traffic == Traffic::Dns {
            return firewall_cmd(&[format!("{} {rule}", zone_of(self.names.bridge))]);
        }

        let from_outside = format!("source not address={range} destination address={range}");
        firewall_cmd(&[
            // firewalld 2.3 applies no policy between two devices that are bound to no zone.
            format!("{} --add-source={range}", zone_of(self.names.bridge)),
            format!("--new-policy=weave-{family}"),
            format!("--policy=weave-{family} --add-ingress-zone=ANY"),
            format!("--policy=weave-{family} --add-egress-zone=ANY"),
            format!("--policy=weave-{family} {rule}"),
            // A zone forwards from its devices to its sources, which would let other hosts in. firewalld
            // accepts replies and published ports before any policy.
            format!("--policy=weave-{family} --add-rich-rule='rule family={family} {from_outside} reject'"),
        ])
    }
}

impl fmt::Display for Blockage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "another firewall drops {}: {}", self.reason(), self.remedy())
    }
}

/// Returns the commands that save and apply changes. They go on after an error, because a policy may exist
/// already.
fn firewall_cmd(changes: &[String]) -> String {
    let mut commands = Vec::new();
    for change in changes {
        commands.push(format!("firewall-cmd --permanent {change}"));
    }
    commands.push("firewall-cmd --reload".to_owned());
    commands.join("; ")
}

/// Returns the option for a device's zone. If the device has none, the value is empty, which means the
/// default zone.
fn zone_of(device: &str) -> String {
    format!("--zone=$(firewall-cmd --get-zone-of-interface={device} 2>/dev/null)")
}

/// The protocol of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortProtocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

impl fmt::Display for PortProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}

/// Formats a single port as its number, and several as the first and the last one.
fn port_range(ports: &RangeInclusive<u16>, separator: char) -> String {
    let first = ports.start();
    let last = ports.end();
    if first == last { first.to_string() } else { format!("{first}{separator}{last}") }
}

/// Returns the command that makes a chain accept packets to these ports. Other nodes are behind the device
/// `uplink`.
pub fn open_ports_command(
    chain: &ForeignChain,
    uplink: Option<&str>,
    protocol: PortProtocol,
    ports: &RangeInclusive<u16>,
) -> String {
    let with_dash = port_range(ports, '-');
    let with_colon = port_range(ports, ':');

    let ForeignChain { table, chain: name, .. } = chain;
    let table_family = chain.backend_name();
    match chain.manager() {
        Some(Manager::Firewalld) => {
            let add_port = format!("--add-port={with_dash}/{protocol}");
            match uplink {
                Some(device) => firewall_cmd(&[format!("{} {add_port}", zone_of(device))]),
                None => firewall_cmd(&[add_port]),
            }
        }
        Some(Manager::Ufw) => format!("ufw allow {with_colon}/{protocol}"),
        None if chain.is_iptables() => {
            format!("{} -I {name} -p {protocol} --dport {with_colon} -j ACCEPT", chain.program())
        }
        None => format!("nft insert rule {table_family} {table} {name} {protocol} dport {with_dash} accept"),
    }
}
