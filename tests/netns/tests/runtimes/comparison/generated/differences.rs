//! Compares the observations of both layouts. Only a row of the manual's "Differences from one host" can excuse a difference.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::application::{Application, DOTTED_ALIAS, Replica};
use super::engine::EngineKind;
use super::observation::{Observation, Party, Protocol, Question, Target};

const MANUAL: &str = include_str!("../../../../../../docs/tasks/containers.md");

/// The first cell of a row in the manual, and whether the row describes a difference.
type Row = (&'static str, fn(&Difference<'_>) -> bool);

const ROWS: [Row; 11] = [
    ("a container in several weave networks", |it| it.is_other_address_of_neighbour()),
    ("a Docker container in several weave networks", |it| it.is_translated_own_address()),
    ("a UDP server in several networks of podman", |it| it.is_reply_from_other_address()),
    ("a published port from another container", |it| it.is_client_address_at_port()),
    ("a published port of podman, or a UDP port of Docker 26", |it| it.is_port_that_bridges_fail_to_serve()),
    ("a published port from an internal network", |it| it.is_port_of_internal_neighbour()),
    ("replicas on several nodes", |it| it.is_local_answer_of_docker()),
    ("one name in several networks of a Docker container", |it| it.is_name_in_further_networks()),
    ("one name in two projects that share a network", |it| it.is_name_of_own_project()),
    ("a name with dots from another project", |it| it.is_dotted_name_of_other_project()),
    ("`NAME.PROJECT`, or podman and `NAME.NETWORK`", |it| it.is_qualified_name()),
];

/// A question with different answers.
struct Difference<'a> {
    kind: EngineKind,
    application: &'a Application,
    client: &'a Party,
    question: &'a Question,
    one_host: &'a BTreeSet<Party>,
    two_nodes: &'a BTreeSet<Party>,
}

impl<'a> Difference<'a> {
    /// Returns whether a request gets to a server that is closed to this client on one host. No row can excuse that.
    fn lets_more_through(&self) -> bool {
        let Question::Request(target, protocol) = self.question else { return false };
        self.one_host.is_empty()
            && !self.server().is_some_and(|server| match target {
                Target::Address { .. } => self.is_neighbour_of(server),
                Target::Port { .. } | Target::LoopbackPort { .. } => {
                    self.may_use_port(server, target, *protocol)
                }
                Target::Host | Target::Outside => false,
            })
    }

    /// Returns whether the Compose file opens a published port to the client. To another node, a container that can leave its own
    /// node is a client like any other in the LAN.
    fn may_use_port(&self, server: Replica<'_>, target: &Target, protocol: Protocol) -> bool {
        let is_published = server.service.port.is_some_and(|port| {
            let is_bound = !port.is_local || matches!(target, Target::LoopbackPort { .. });
            is_bound && port.is_udp == (protocol == Protocol::Udp) && !server.service.is_internal()
        });
        is_published && (self.is_neighbour_of(server) || !self.is_internal_client())
    }

    fn is_other_address_of_neighbour(&self) -> bool {
        let Question::Request(Target::Address { network, .. }, _) = self.question else { return false };
        self.server().is_some_and(|server| self.is_neighbour_of(server))
            && self.client().is_some_and(|client| !client.service.is_in(network))
            && self.two_nodes.iter().eq([self.client])
    }

    fn is_translated_own_address(&self) -> bool {
        matches!(self.question, Question::Request(Target::Address { .. }, _))
            && self.is_docker()
            && self.server().is_some_and(|it| party(it) == *self.client && it.service.networks.len() > 1)
            && self.two_nodes.iter().eq([&Party::Host])
    }

    fn is_reply_from_other_address(&self) -> bool {
        matches!(self.question, Question::Request(Target::Address { .. }, Protocol::Udp))
            && !self.is_docker()
            && self.server().is_some_and(|it| it.service.networks.len() > 1)
            && self.two_nodes.is_empty()
    }

    fn is_client_address_at_port(&self) -> bool {
        self.is_reply_from_port()
            && self.client().is_some()
            && !self.one_host.is_empty()
            && self.one_host.iter().all(|it| self.is_client_or_node(it))
    }

    fn is_port_that_bridges_fail_to_serve(&self) -> bool {
        let is_affected = match self.kind {
            EngineKind::Docker26 => {
                self.client().is_some() && matches!(self.question, Question::Request(_, Protocol::Udp))
            }
            EngineKind::Docker28 => false,
            EngineKind::Podman => true,
        };
        is_affected && self.is_reply_from_port() && !self.is_internal_client() && self.one_host.is_empty()
    }

    fn is_port_of_internal_neighbour(&self) -> bool {
        self.is_reply_from_port() && self.is_internal_client() && self.one_host.is_empty()
    }

    /// Returns whether a published port replies on two nodes, and sees the address of the client or of the client's node.
    fn is_reply_from_port(&self) -> bool {
        matches!(self.question, Question::Request(Target::Port { .. } | Target::LoopbackPort { .. }, _))
            && !self.two_nodes.is_empty()
            && self.two_nodes.iter().all(|it| self.is_client_or_node(it))
    }

    fn is_local_answer_of_docker(&self) -> bool {
        let Some(client) = self.client() else { return false };
        let local = self.holders(|holder| holder.node == client.node);
        // Docker looks up a name with dots before it appends the search domain.
        let asks_docker = !client.service.has_search_domain || self.name().contains('.');
        self.is_docker()
            && asks_docker
            && !self.two_nodes.is_empty()
            && self.two_nodes.is_subset(&local)
            && !self.one_host.is_subset(&local)
    }

    fn is_name_in_further_networks(&self) -> bool {
        self.is_docker()
            && self.client().is_some_and(|client| client.service.networks.len() > 1)
            && !self.two_nodes.is_subset(self.one_host)
            && self.two_nodes.is_subset(&self.holders(|_| true))
    }

    fn is_name_of_own_project(&self) -> bool {
        let Some(client) = self.client() else { return false };
        let mut own = self.application.services.iter().filter(|it| it.project == client.service.project);
        own.any(|it| it.has_name(self.name())) && *self.two_nodes == self.holders_in_own_project()
    }

    fn is_dotted_name_of_other_project(&self) -> bool {
        DOTTED_ALIAS == self.name() && self.two_nodes.is_empty() && self.holders_in_own_project().is_empty()
    }

    fn is_qualified_name(&self) -> bool {
        let Some((name, suffix)) = self.name().split_once('.') else { return false };
        let in_project = self
            .application
            .replicas()
            .filter(|it| it.service.project == suffix && it.service.has_name(name));
        let at_any_address = in_project.flat_map(|it| [party(it), Party::Unreachable(it.to_string())]);
        let allowed = if self.is_docker() { BTreeSet::new() } else { self.holders(|_| true) };
        self.one_host.is_empty() && self.two_nodes.is_subset(&at_any_address.chain(allowed).collect())
    }

    /// Returns the selected containers that have the name in a network of the client.
    fn holders(&self, is_selected: impl Fn(&Replica<'_>) -> bool) -> BTreeSet<Party> {
        let Some(client) = self.client() else { return BTreeSet::new() };
        let is_holder = |replica: &Replica<'_>| {
            let mut shared = replica.service.networks.iter().filter(|it| client.service.is_in(&it.name));
            shared.any(|network| {
                let name =
                    self.name().strip_suffix(&format!(".{}", network.name)).unwrap_or_else(|| self.name());
                name == replica.service.name || Some(name) == network.alias
            })
        };
        self.application.replicas().filter(is_holder).filter(is_selected).map(party).collect()
    }

    fn holders_in_own_project(&self) -> BTreeSet<Party> {
        self.holders(|holder| self.client().is_some_and(|it| it.service.project == holder.service.project))
    }

    /// Returns the name in question, which is empty for a request.
    fn name(&self) -> &'a str {
        if let Question::Name(name) = self.question { name } else { "" }
    }

    fn client(&self) -> Option<Replica<'a>> {
        self.application.replicas().find(|it| party(*it) == *self.client)
    }

    fn server(&self) -> Option<Replica<'a>> {
        let Question::Request(target, _) = self.question else { return None };
        self.application.replicas().find(|it| it.to_string() == target.server())
    }

    fn is_neighbour_of(&self, server: Replica<'_>) -> bool {
        self.client().is_some_and(|client| client.service.shares_network_with(server.service))
    }

    fn is_internal_client(&self) -> bool {
        self.client().is_some_and(|client| client.service.is_internal())
    }

    fn is_client_or_node(&self, seen: &Party) -> bool {
        seen == self.client || (*seen == Party::Host && self.client().is_some())
    }

    fn is_docker(&self) -> bool {
        self.kind != EngineKind::Podman
    }
}

fn party(replica: Replica<'_>) -> Party {
    Party::Container(replica.to_string())
}

/// Fails unless the containers of each network reach each other on one host. Otherwise two broken layouts would be equal.
fn check_reference(application: &Application, one_host: &Observation) -> Result<()> {
    for client in application.replicas() {
        for server in application.replicas() {
            for network in server.service.networks.iter().filter(|it| client.service.is_in(&it.name)) {
                let target = Target::Address { server: server.to_string(), network: network.name.clone() };
                let requests = [Protocol::Tcp, Protocol::Udp].map(|it| Question::Request(target.clone(), it));
                for question in requests.into_iter().chain([Question::Name(server.service.name.to_owned())]) {
                    let key = (party(client), question);
                    ensure!(
                        one_host.get(&key).is_some_and(|it| !it.is_empty()),
                        "on one host, {key:?} has no answer"
                    );
                }
            }
        }
    }
    Ok(())
}

/// Fails with a list of the differences that let more traffic through, or that the manual does not have.
pub(super) fn check(
    kind: EngineKind,
    application: &Application,
    one_host: &Observation,
    two_nodes: &Observation,
) -> Result<()> {
    check_reference(application, one_host)?;
    ensure!(one_host.keys().eq(two_nodes.keys()), "the layouts got different questions");
    let mut faults = Vec::new();
    for (((client, question), one_host), two_nodes) in one_host.iter().zip(two_nodes.values()) {
        let difference = Difference { kind, application, client, question, one_host, two_nodes };
        let fault = if one_host == two_nodes {
            continue;
        } else if difference.lets_more_through() {
            "more traffic"
        } else if ROWS.iter().any(|(_, describes)| describes(&difference)) {
            continue;
        } else {
            "not in the manual"
        };
        faults.push(format!(
            "{fault}: {client:?}, {question:?}: {one_host:?} on one host, {two_nodes:?} on two nodes"
        ));
    }
    faults.sort();
    ensure!(faults.is_empty(), "{} differences:\n{}", faults.len(), faults.join("\n"));
    Ok(())
}

#[test]
fn manual_has_a_row_for_each_accepted_difference() {
    let (_, table) = MANUAL.split_once("\n## Differences from one host\n").unwrap();
    for (row, _) in ROWS {
        assert!(table.contains(&format!("\n| {row} |")), "no row starts with {row:?}");
    }
}
