//! Sends all requests and looks up all names in one layout, and describes the results without addresses, so that layouts can be compared.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result};
use weave_netns::lab::{GATEWAY, OUTSIDE};
use weave_netns::ns::Netns;
use weave_netns::probe::{Outcome, PORT, Probe, Server, send_all};
use weave_netns::{Host, Lab, command};

use super::application::Application;
use super::engine::{Container, Engine};
use super::in_parallel;

/// Looks up names with the C library and the files of a container, and prints each name with each of its addresses. `$0` is the
/// container's `/etc`.
const LOOK_UP: &str = r#"
mount -t tmpfs tmpfs /mnt
cp "$0/resolv.conf" "$0/hosts" /mnt
mount --bind /mnt /etc
for name; do
    getent ahostsv4 "$name" | while read -r address _; do echo "$name $address"; done &
done
wait"#;

/// The owner of an address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Party {
    Container(String),
    /// Any host of the layout. As a client, it is the server's host.
    Host,
    /// The machine in the hosts' LAN, which is also their router and their resolver.
    Outside,
    /// In the answer for a name: a container, at an address that the client does not reach.
    Unreachable(String),
    Unknown(String),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    /// A container's address in one of its networks.
    Address {
        server: String,
        network: String,
    },
    /// A container's published port, at the LAN address of its host.
    Port {
        server: String,
    },
    /// A container's published port, at 127.0.0.1.
    LoopbackPort {
        server: String,
    },
    /// A program on the client's host, at the LAN address.
    Host,
    Outside,
}

impl Target {
    /// Returns the name in the server's greeting.
    pub(super) fn server(&self) -> &str {
        match self {
            Self::Address { server, .. } | Self::Port { server } | Self::LoopbackPort { server } => server,
            Self::Host => "host",
            Self::Outside => "outside",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Protocol {
    Tcp,
    Udp,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Question {
    /// The answer is the client that the server sees. It is empty if the request does not get through.
    Request(Target, Protocol),
    /// The answer has the owners of the name's addresses.
    Name(String),
}

/// The answers by client and question.
pub(super) type Observation = BTreeMap<(Party, Question), BTreeSet<Party>>;

/// A namespace that sends requests.
struct Client<'a> {
    party: Party,
    ns: &'a Netns,
    targets: Vec<(Target, SocketAddr)>,
}

/// An application that runs in one layout, with a server in each container and on each host.
pub(super) struct Deployment<'a> {
    lab: &'a Lab,
    names: BTreeSet<String>,
    hosts: Vec<&'a Host>,
    containers: Vec<Container<'a>>,
    owners: BTreeMap<IpAddr, Party>,
    _servers: Vec<Server>,
    replies: Observation,
    /// The addresses by client and name.
    resolved: BTreeMap<(String, String), BTreeSet<IpAddr>>,
}

impl<'a> Deployment<'a> {
    pub(super) fn new(lab: &'a Lab, application: &'a Application, engines: &'a [Engine]) -> Result<Self> {
        let hosts = Vec::from_iter(engines.iter().map(|engine| &*engine.host));
        let mut owners =
            BTreeMap::from([(OUTSIDE.parse()?, Party::Outside), (GATEWAY.parse()?, Party::Outside)]);
        let mut servers = Vec::new();
        for host in &hosts {
            let ns = host.ns()?;
            servers.push(Server::start_at(&ns, "host", (host.address(), PORT).into())?);
            let shown = ns.ip("-4 -brief address")?;
            let addresses = shown.split_whitespace().filter_map(|word| word.split_once('/')?.0.parse().ok());
            owners.extend(addresses.map(|address| (address, Party::Host)));
        }
        let mut containers = Vec::new();
        for engine in engines {
            containers.extend(engine.containers(application)?);
        }
        for container in &containers {
            let name = container.replica.to_string();
            servers.push(Server::start(&container.ns, &name, PORT)?);
            owners.extend(
                container.addresses.values().map(|&address| (address, Party::Container(name.clone()))),
            );
        }
        let (replies, resolved) = Default::default();
        Ok(Self {
            lab,
            names: application.names(),
            hosts,
            containers,
            owners,
            _servers: servers,
            replies,
            resolved,
        })
    }

    /// Asks all questions once more, and adds the answers to the earlier ones.
    pub(super) fn observe(&mut self) -> Result<()> {
        let host_namespaces: Vec<_> = self.hosts.iter().map(|host| host.ns()).collect::<Result<_>>()?;
        let mut clients = vec![self.outside_client()];
        clients.extend(self.hosts.iter().zip(&host_namespaces).map(|(host, ns)| self.host_client(host, ns)));
        for container in &self.containers {
            clients.push(self.container_client(container)?);
        }
        let mut replies = Vec::new();
        // One protocol at a time stays below the usual limit of 1,024 open files.
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            replies.extend(in_parallel(&clients, |client| self.send_requests(client, protocol))?);
        }
        for (key, answer) in replies.into_iter().flatten() {
            self.replies.entry(key).or_default().extend(answer);
        }
        for container in &self.containers {
            for (name, addresses) in self.look_up(container)? {
                self.resolved.entry((container.replica.to_string(), name)).or_default().extend(addresses);
            }
        }
        Ok(())
    }

    /// Returns all answers so far.
    pub(super) fn observation(&self) -> Observation {
        let mut observation = self.replies.clone();
        for ((client, name), addresses) in &self.resolved {
            let client = Party::Container(client.clone());
            let owners = addresses.iter().map(|address| self.owner_as_server(&client, *address)).collect();
            observation.insert((client, Question::Name(name.clone())), owners);
        }
        observation
    }

    fn owner(&self, address: IpAddr) -> Party {
        self.owners.get(&address).cloned().unwrap_or_else(|| Party::Unknown(address.to_string()))
    }

    fn owner_as_server(&self, client: &Party, address: IpAddr) -> Party {
        let mut targets = self.containers.iter().flat_map(address_targets);
        let Some((target, _)) = targets.find(|(_, at)| at.ip() == address) else {
            return self.owner(address);
        };
        let server = target.server().to_owned();
        let reply = self.replies.get(&(client.clone(), Question::Request(target, Protocol::Tcp)));
        if reply.is_none_or(BTreeSet::is_empty) {
            Party::Unreachable(server)
        } else {
            Party::Container(server)
        }
    }

    fn outside_client(&self) -> Client<'a> {
        let targets = self.containers.iter().filter_map(port_target).collect();
        Client { party: Party::Outside, ns: self.lab.underlay(), targets }
    }

    fn host_client<'b>(&self, host: &Host, ns: &'b Netns) -> Client<'b> {
        let mut targets = Vec::new();
        for container in self.containers.iter().filter(|it| it.host.name() == host.name()) {
            targets.extend(address_targets(container));
            if let Some((target, address)) = port_target(container) {
                let loopback = Target::LoopbackPort { server: container.replica.to_string() };
                targets.extend([(target, address), (loopback, (Ipv4Addr::LOCALHOST, address.port()).into())]);
            }
        }
        Client { party: Party::Host, ns, targets }
    }

    fn container_client<'b>(&self, container: &'b Container<'_>) -> Result<Client<'b>> {
        let mut targets = vec![
            (Target::Outside, SocketAddr::new(OUTSIDE.parse()?, PORT)),
            (Target::Host, (container.host.address(), PORT).into()),
        ];
        targets.extend(self.containers.iter().flat_map(address_targets));
        targets.extend(self.containers.iter().filter_map(port_target));
        Ok(Client { party: Party::Container(container.replica.to_string()), ns: &container.ns, targets })
    }

    fn send_requests(&self, client: &Client<'_>, protocol: Protocol) -> Result<Observation> {
        let probes = client.targets.iter().map(|&(_, address)| match protocol {
            Protocol::Tcp => Probe::tcp(client.ns, address),
            Protocol::Udp => Probe::udp(client.ns, address),
        });
        let mut replies = Observation::new();
        for ((target, _), outcome) in client.targets.iter().zip(send_all(&Vec::from_iter(probes))?) {
            let seen = match outcome {
                Outcome::Reply(Some(it)) if it.server == target.server() => Some(self.owner(it.client.ip())),
                Outcome::Reply(answer) => Some(Party::Unknown(format!("{answer:?}"))),
                Outcome::Refused(_) | Outcome::Silence => None,
            };
            let question = Question::Request(target.clone(), protocol);
            replies.insert((client.party.clone(), question), BTreeSet::from_iter(seen));
        }
        Ok(replies)
    }

    fn look_up(&self, container: &Container<'_>) -> Result<BTreeMap<String, Vec<IpAddr>>> {
        let mut script = command::words("unshare", ["--mount", "sh", "-ec", LOOK_UP]);
        script.arg(&container.etc).args(&self.names).env("RES_OPTIONS", "timeout:2 attempts:1");
        let mut found = BTreeMap::from_iter(self.names.iter().map(|name| (name.clone(), Vec::new())));
        for line in container.ns.succeed(script, "")?.lines() {
            let (name, address) = line.split_once(' ').with_context(|| format!("no address in {line:?}"))?;
            found.entry(name.to_owned()).or_default().push(address.parse()?);
        }
        Ok(found)
    }
}

fn address_targets(container: &Container<'_>) -> Vec<(Target, SocketAddr)> {
    let target =
        |network: &str| Target::Address { server: container.replica.to_string(), network: network.into() };
    container.addresses.iter().map(|(network, &address)| (target(network), (address, PORT).into())).collect()
}

fn port_target(container: &Container<'_>) -> Option<(Target, SocketAddr)> {
    let port = container.replica.service.port?;
    Some((
        Target::Port { server: container.replica.to_string() },
        (container.host.address(), port.number).into(),
    ))
}
