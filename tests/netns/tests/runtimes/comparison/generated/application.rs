//! Generates two Compose projects, whose services take their names and aliases from the same few words.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use weave_netns::probe::PORT;
use weave_netns::rng::SeededRng;

const SERVICES: [&str; 4] = ["web", "api", "db", "cache"];
pub(super) const DOTTED_ALIAS: &str = "auth.corp.test";
const ALIASES: [&str; 3] = ["store", "db", DOTTED_ALIAS];
const NETWORKS: [&str; 3] = ["default", "front", "back"];
/// The network that exists outside both projects.
pub(super) const SHARED: &str = "shared";
/// A name of the upstream resolver.
const OUTSIDE_NAME: &str = "www.example.test";

type Feature = (&'static str, fn(&Service) -> bool);

/// What the seeds of the short stage must cover.
pub(super) const FEATURES: [Feature; 10] = [
    ("only internal networks", |it| it.is_internal()),
    ("both kinds of networks", |it| !it.is_internal() && it.networks.iter().any(|it| it.is_internal)),
    ("the shared network", |it| it.networks.iter().any(|it| it.key == SHARED)),
    ("an alias in one of its networks", |it| {
        it.networks.iter().any(|it| it.alias.is_some()) && it.networks.iter().any(|it| it.alias.is_none())
    }),
    ("replicas on both nodes", Service::is_spread),
    ("the search domain", |it| it.has_search_domain),
    ("a public TCP port", |it| it.port.is_some_and(|it| !it.is_local && !it.is_udp) && !it.is_internal()),
    ("a UDP port", |it| it.port.is_some_and(|it| it.is_udp) && !it.is_internal()),
    ("a port on 127.0.0.1", |it| it.port.is_some_and(|it| it.is_local) && !it.is_internal()),
    ("a port in an internal network", |it| it.port.is_some() && it.is_internal()),
];

#[derive(Debug)]
pub(super) struct Application {
    pub(super) services: Vec<Service>,
}

#[derive(Debug)]
pub(super) struct Service {
    pub(super) project: String,
    pub(super) name: &'static str,
    pub(super) networks: Vec<Membership>,
    /// The node of each replica, in ascending order.
    nodes: Vec<usize>,
    pub(super) port: Option<PublishedPort>,
    /// Whether it has all options of `weave dns-args`, and not only the server.
    pub(super) has_search_domain: bool,
}

/// A service's place in a network.
#[derive(Debug, Clone)]
pub(super) struct Membership {
    /// The network's name in the Compose file.
    pub(super) key: &'static str,
    /// The network's name in the engine.
    pub(super) name: String,
    pub(super) is_internal: bool,
    pub(super) alias: Option<&'static str>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct PublishedPort {
    pub(super) number: u16,
    pub(super) is_udp: bool,
    /// Whether it is bound to 127.0.0.1.
    pub(super) is_local: bool,
}

impl Application {
    pub(super) fn generate(seed: u64) -> Self {
        let mut rng = SeededRng::new(seed);
        let shared = Membership {
            key: SHARED,
            name: format!("{SHARED}{seed}"),
            is_internal: rng.below(4) == 0,
            alias: None,
        };
        let mut services = Vec::new();
        for (project, count) in [(format!("shop{seed}"), 4), (format!("blog{seed}"), 2)] {
            let own = NETWORKS[..count.min(NETWORKS.len())].iter().map(|&key| Membership {
                key,
                name: format!("{project}_{key}"),
                is_internal: rng.below(3) == 0,
                alias: None,
            });
            let networks = Vec::from_iter(own.chain([shared.clone()]));
            let mut names = SERVICES;
            rng.shuffle(&mut names);
            for name in &names[..count] {
                let port = 8000 + services.len() as u16;
                services.push(Service::generate(&mut rng, &project, name, &networks, port));
            }
        }
        Self { services }
    }

    /// Returns the services that have replicas on a node, by project. `None` stands for the single host.
    pub(super) fn projects(&self, node: Option<usize>) -> BTreeMap<&str, Vec<&Service>> {
        let mut projects = BTreeMap::<_, Vec<_>>::new();
        for service in self.services.iter().filter(|service| !service.replicas(node).is_empty()) {
            projects.entry(service.project.as_str()).or_default().push(service);
        }
        projects
    }

    pub(super) fn shared_network(&self) -> Option<&Membership> {
        self.services.iter().flat_map(|service| &service.networks).find(|network| network.key == SHARED)
    }

    pub(super) fn replicas(&self) -> impl Iterator<Item = Replica<'_>> {
        self.services.iter().flat_map(|service| service.replicas(None))
    }

    /// Returns the names that each container looks up.
    pub(super) fn names(&self) -> BTreeSet<String> {
        let words = SERVICES.iter().chain(&ALIASES).chain([&OUTSIDE_NAME]);
        let mut names = BTreeSet::from_iter(words.map(ToString::to_string));
        for service in &self.services {
            names.insert(format!("{}.{}", service.name, service.project));
            names.extend(service.networks.iter().map(|network| format!("{}.{}", service.name, network.name)));
            // Compose numbers the replicas of each node from 1, so those of a spread service have other names than on one host.
            if !service.is_spread() {
                names.extend(service.replicas(None).iter().map(Replica::to_string));
            }
        }
        names
    }
}

impl Service {
    fn generate(
        rng: &mut SeededRng,
        project: &str,
        name: &'static str,
        networks: &[Membership],
        port: u16,
    ) -> Self {
        let mut networks = networks.to_vec();
        rng.shuffle(&mut networks);
        networks.truncate(rng.pick(&[1, 1, 1, 2, 2, 3]));
        for network in &mut networks {
            network.alias = (rng.below(3) == 0).then(|| rng.pick(&ALIASES));
        }
        let nodes = rng.pick::<&[usize]>(&[&[0], &[0], &[0], &[1], &[1], &[1], &[0, 1], &[0, 1], &[1, 1]]);
        let port = PublishedPort { number: port, is_udp: rng.below(4) == 0, is_local: rng.below(4) == 0 };
        Self {
            project: project.to_owned(),
            name,
            networks,
            nodes: nodes.to_vec(),
            // On one host, two replicas cannot publish the same port.
            port: (nodes.len() == 1 && rng.below(3) > 0).then_some(port),
            has_search_domain: rng.below(2) == 0,
        }
    }

    /// Returns the replicas on a node. `None` stands for the single host, which has all.
    pub(super) fn replicas(&self, node: Option<usize>) -> Vec<Replica<'_>> {
        let all = self.nodes.iter().enumerate().map(|(index, &node)| Replica { service: self, index, node });
        all.filter(|replica| node.is_none_or(|node| node == replica.node)).collect()
    }

    pub(super) fn is_internal(&self) -> bool {
        self.networks.iter().all(|network| network.is_internal)
    }

    pub(super) fn has_name(&self, name: &str) -> bool {
        self.name == name || self.networks.iter().any(|it| it.alias == Some(name))
    }

    pub(super) fn is_in(&self, network: &str) -> bool {
        self.networks.iter().any(|it| it.name == network)
    }

    pub(super) fn shares_network_with(&self, other: &Self) -> bool {
        self.networks.iter().any(|network| other.is_in(&network.name))
    }

    fn is_spread(&self) -> bool {
        self.nodes.first() != self.nodes.last()
    }
}

/// One container. It is shown by the name that it has on one host.
#[derive(Debug, Clone, Copy)]
pub(super) struct Replica<'a> {
    pub(super) service: &'a Service,
    index: usize,
    /// Its node if the application is spread.
    pub(super) node: usize,
}

impl fmt::Display for Replica<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}-{}", self.service.project, self.service.name, self.index + 1)
    }
}

/// Writes an item of `ports`.
impl fmt::Display for PublishedPort {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = if self.is_local { "127.0.0.1:" } else { "" };
        write!(formatter, "{address}{}:{PORT}/{}", self.number, if self.is_udp { "udp" } else { "tcp" })
    }
}

/// Writes a line for each service.
impl fmt::Display for Application {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Service { project, name, networks, nodes, port, has_search_domain } in &self.services {
            write!(formatter, "{project}-{name} on the nodes {nodes:?}")?;
            for Membership { name, is_internal, alias, .. } in networks {
                write!(formatter, ", in {}{name}", if *is_internal { "internal " } else { "" })?;
                alias.iter().try_for_each(|alias| write!(formatter, " as {alias}"))?;
            }
            port.iter().try_for_each(|port| write!(formatter, ", publishes {port}"))?;
            writeln!(formatter, "{}", if *has_search_domain { ", searches weave.local" } else { "" })?;
        }
        Ok(())
    }
}
