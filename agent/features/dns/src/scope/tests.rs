use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use proptest::collection::vec;
use proptest::prelude::*;
use weave_proto::Nickname;
use weave_proto::containers::{ContainerAddress, DnsName, Item};
use weave_proto::identity::{COMPOSE_SERVICE, Identity};
use weave_proto::networks::Network;

use super::*;
use crate::node_names::node_names;

/// A client without an identity.
pub(crate) const OUTSIDER: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 99);
/// A client of the project `shop`.
const WEB: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 98);

const ME: PeerName = PeerName::from_bits([2; 6]);
const PEER: PeerName = PeerName::from_bits([4; 6]);

/// What an agent knows.
#[derive(Default)]
pub(crate) struct Knowledge {
    /// Those in 10.32.0.0/16 run on its own node.
    pub(crate) containers: Vec<ContainerRecord>,
    pub(crate) other_items: Vec<Item>,
    pub(crate) pending: BTreeSet<IpAddr>,
    pub(crate) services: Services,
    pub(crate) nodes: NodeNames,
    pub(crate) is_starting: bool,
}

impl Knowledge {
    pub(crate) fn table(&self) -> ContainerTable {
        let mut table = ContainerTable::new(ME);
        table.pending.clone_from(&self.pending);
        for record in &self.containers {
            let node = if record.addresses[0].address.octets()[1] == 32 { ME } else { PEER };
            table.insert(node, &Item::Container(record.clone().into()), |_| true);
        }
        self.other_items.iter().for_each(|item| table.insert(PEER, item, |_| true));
        table
    }

    pub(crate) fn with_scope<T>(&self, client: Ipv4Addr, read: impl FnOnce(&Scope<'_>) -> T) -> T {
        read(&Scope {
            client: client.into(),
            table: &self.table(),
            lost: &BTreeSet::new(),
            services: &self.services,
            is_allowed_outside: false,
            nodes: &self.nodes,
            is_starting: self.is_starting,
        })
    }

    /// Returns the addresses that a client gets. `None` while its query is held.
    fn ask(&self, client: Ipv4Addr, name: &str) -> Option<BTreeSet<IpAddr>> {
        self.with_scope(client, |scope| {
            (!scope.must_wait(name))
                .then(|| scope.resolve_in_domain(name).map(Meaning::into_addresses).unwrap_or_default())
        })
    }

    fn learn(&mut self, today: u64) {
        self.services.learn(&self.table(), today);
    }

    /// Sets the networks of the container at `address`, first that of the address.
    fn connect(&mut self, address: impl Into<Ipv4Addr>, networks: &[&str]) {
        let address = address.into();
        let position = self.containers.iter().position(|record| record.addresses[0].address == address);
        let mut found =
            position.map_or_else(|| record(&address.to_string(), &[]), |at| self.containers.remove(at));
        let network = |name: &&str| Network { name: (*name).to_owned(), is_internal: *name == "closed" };
        found.networks = networks.iter().map(network).collect();
        found.addresses[0].network = networks[0].to_owned();
        self.containers.push(found);
    }

    fn run(&mut self, address: &str, names: &[&str]) {
        self.containers.push(record(address, names));
    }

    fn start_web(&mut self) {
        self.containers.push(ContainerRecord {
            identity: Some(identity("shop", "web")),
            ..record(&WEB.to_string(), &[])
        });
    }
}

/// Returns a container of the network `weave` that has no identity.
pub(crate) fn record(address: &str, names: &[&str]) -> ContainerRecord {
    let address: Ipv4Addr = address.parse().unwrap();
    ContainerRecord {
        id: "4f2a".into(),
        addresses: vec![ContainerAddress { address, network: Network::default().name }],
        networks: vec![Network::default()],
        names: names.iter().map(|&name| DnsName { name: name.into(), address: address.into() }).collect(),
        ..ContainerRecord::default()
    }
}

fn identity(project: &str, service: &str) -> Identity {
    let labels = [(COMPOSE_SERVICE.to_owned(), service.to_owned())].into();
    Identity { namespace: project.into(), name: format!("{project}-{service}-1"), labels }
}

/// Returns an agent that runs the client of `shop`, and knows only the `db` of `blog`.
fn next_to_blog() -> (Knowledge, BTreeSet<IpAddr>) {
    let mut known = Knowledge::default();
    known.run("10.40.0.2", &["db", "blog-db-1"]);
    known.start_web();
    (known, [[10, 40, 0, 2].into()].into())
}

#[test]
fn announced_service_hides_other_projects_until_it_expires() {
    let ((mut known, of_blog), mut of_peer) = (next_to_blog(), Services::default());
    of_peer.add_local("db", "shop", 0);
    assert_eq!(of_peer.announcements(100), []);
    known.other_items.extend(of_peer.announcements(1).into_iter().map(Item::Service));
    known.learn(1);
    known.other_items.clear();
    known.learn(100);
    assert_eq!(known.ask(WEB, "db"), Some([].into()), "the client still runs");
    known.containers.pop();
    known.learn(100);
    known.start_web();
    assert_eq!(known.ask(WEB, "db"), Some(of_blog));
}

#[test]
fn short_name_has_only_the_addresses_in_shared_networks() {
    let (mut known, of_blog) = next_to_blog();
    known.connect(WEB, &["front"]);
    known.connect([10, 40, 0, 2], &["back", "front"]);
    assert_eq!(known.ask(WEB, "db"), Some([].into()), "the name is that of its address in another network");
    assert_eq!(known.ask(WEB, "db.blog").as_ref(), Some(&of_blog));
    assert_eq!(known.ask(OUTSIDER, "db").as_ref(), Some(&of_blog), "a node is in all networks");
    known.connect([10, 40, 0, 2], &["front", "back"]);
    assert_eq!(known.ask(WEB, "db"), Some(of_blog));

    let address = [192, 0, 2, 7].into();
    known.other_items.push(Item::Name(DnsName { name: "printer".into(), address }));
    assert_eq!(known.ask(WEB, "printer"), Some([address].into()));
}

#[test]
fn only_a_client_of_internal_networks_is_confined() {
    let mut known = Knowledge::default();
    known.connect(WEB, &["closed"]);
    known.connect(OUTSIDER, &["closed", "front"]);
    assert_eq!(
        [WEB, OUTSIDER].map(|client| known.with_scope(client, |scope| scope.is_confined())),
        [true, false]
    );
}

#[test]
fn added_name_succeeds_a_service_that_is_gone() {
    let (mut known, of_blog) = next_to_blog();
    known.services.add_local("db", "shop", 0);
    known.other_items.push(Item::Name(DnsName { name: "db.shop".into(), address: [10, 40, 0, 2].into() }));
    assert_eq!(known.ask(WEB, "db"), Some(of_blog));
}

#[test]
fn starting_agent_holds_only_answers_that_may_change() {
    let (known, of_blog) = next_to_blog();
    let known = Knowledge { is_starting: true, ..known };
    assert_eq!([known.ask(WEB, "db"), known.ask(OUTSIDER, "db")], [None, Some(of_blog)]);
    assert!(known.ask(WEB, "example.com").is_some());
}

#[test]
fn unreported_client_gets_an_ambiguous_name_only_by_its_own_name() {
    let (mut known, of_blog) = next_to_blog();
    known.learn(0);
    assert_eq!(known.ask(OUTSIDER, "db"), Some(of_blog));
    known.services.add_local("db", "shop", 0);
    assert_eq!(known.ask(OUTSIDER, "db"), None);
    known.run("10.32.0.99", &["job", "shop_job_1"]);
    assert_eq!(known.ask(OUTSIDER, "db"), Some([].into()));
}

#[test]
fn project_hides_a_common_domain_only_from_itself() {
    let (mut known, _) = next_to_blog();
    known.run("10.32.0.99", &["web", "dev-web-1"]);
    let finds =
        |client| known.with_scope(client, |scope| scope.by_qualified_name_unless_public("web.dev").is_some());
    assert_eq!([finds(OUTSIDER), finds(WEB)], [true, false]);
    assert_eq!(known.ask(WEB, "web.dev"), Some([OUTSIDER.into()].into()), "it is found in the domain");
}

#[test]
fn dotted_name_holds_only_in_its_project_while_it_runs() {
    let alias = "auth.example.com";
    let (mut known, _) = next_to_blog();
    let ask = |known: &Knowledge, client| {
        known.with_scope(client, |scope| scope.resolve_outside_domain(alias).map(Meaning::into_addresses))
    };
    known.run("10.40.0.3", &[alias, "auth", "blog-auth-1"]);
    known.run("10.40.0.4", &[alias, "auth", "shop-auth-1"]);
    known.learn(0);
    assert_eq!(ask(&known, WEB), Some([[10, 40, 0, 4].into()].into()));
    assert_eq!(ask(&known, OUTSIDER), None);
    known.containers.pop();
    assert_eq!(ask(&known, WEB), None);
}

#[test]
fn name_with_a_network_holds_only_for_its_members() {
    let (mut known, _) = next_to_blog();
    known.run("10.40.0.4", &["db", "shop-db-1"]);
    known.connect(WEB, &["shop_back", "My.Net"]);
    known.connect([10, 40, 0, 2], &["blog_default"]);
    known.connect([10, 40, 0, 4], &["shop_back"]);
    known.run("10.40.0.5", &["db", "shop-db-2"]);
    known.connect([10, 40, 0, 5], &["My.Net"]);
    let ask = |client, name: &str| {
        known.with_scope(client, |scope| scope.resolve_outside_domain(name).map(Meaning::into_addresses))
    };
    for (name, last) in [("db.shop_back", 4), ("db.my.net", 5)] {
        assert_eq!(ask(WEB, name), Some([[10, 40, 0, last].into()].into()));
        assert_eq!(ask(OUTSIDER, name), None);
    }
    for name in ["db.shop_front", "dbmy.net", "www.my.net", "blog-db-1.my.net"] {
        assert_eq!(ask(WEB, name), None, "{name}");
    }
    known.pending.insert(OUTSIDER.into());
    let waits = |name: &str| known.with_scope(OUTSIDER, |scope| scope.needs_networks(name));
    assert_eq!(["db.shop_back", "db.shop", "db.com", "www.test"].map(waits), [true, false, false, false]);
}

#[test]
fn name_with_a_network_means_its_members_of_all_projects() {
    let (mut known, of_blog) = next_to_blog();
    known.run("10.40.0.4", &["db", "shop-db-1"]);
    known.connect(WEB, &["shop_back", "shop_default", "shared"]);
    known.connect([10, 40, 0, 2], &["shared"]);
    known.connect([10, 40, 0, 4], &["shop_back"]);
    let ask = |name| known.with_scope(WEB, |it| it.resolve_outside_domain(name).map(Meaning::into_addresses));
    assert_eq!(["db.shared", "db.shop_default", "db.blog_default"].map(ask), [Some(of_blog), None, None]);
}

#[test]
fn nodes_with_the_same_first_label_get_longer_names() {
    let nicknames = (1..).zip(["nb", "nb.other", "hub.other"]);
    let nicknames = nicknames.map(|(last, it)| (Ipv4Addr::new(10, 32, 0, last).into(), Nickname::lossy(it)));
    let names = node_names(&nicknames.collect());
    assert_eq!(Vec::from_iter(names.into_values()), ["nb.node", "nb-other.node", "hub.node"]);
}

#[test]
fn random_names_of_one_namespace_displace_no_other_service() {
    let (mut known, _) = next_to_blog();
    known.services.add_local("db", "shop", 0);
    let jobs: Vec<_> = (0..10_100).map(|number| format!("job{number}")).collect();
    jobs.iter().for_each(|job| _ = known.services.add_local(job, "ci", 1));
    known.learn(1);
    assert!(known.services.contains("db", "shop"));
    assert!(jobs.iter().filter(|job| known.services.contains(job, "ci")).count() < 10_000);
}

/// The runtime of node 0 reports no identities. The containers of node 2 have chosen names that do not show their projects.
const NODE_COUNT: u8 = 3;

/// Each node has one address, which the `db` of either project can get.
#[derive(Debug, Clone, Copy)]
enum Event {
    Run(u8, &'static str),
    Stop(u8),
    RecordArrives(u8),
    NodeIsLost(u8),
    AgentRestarts,
    ClientRestarts,
    ClientIsIdentified { has_run_db: bool },
}

fn event() -> impl Strategy<Value = Event> {
    let project = prop_oneof![Just("shop"), Just("blog")];
    prop_oneof![
        4 => (0..NODE_COUNT, project).prop_map(|(node, project)| Event::Run(node, project)),
        1 => (0..NODE_COUNT).prop_map(Event::Stop),
        4 => (0..NODE_COUNT).prop_map(Event::RecordArrives),
        1 => (0..NODE_COUNT).prop_map(Event::NodeIsLost),
        1 => Just(Event::AgentRestarts),
        1 => Just(Event::ClientRestarts),
        3 => proptest::bool::weighted(0.1).prop_map(|has_run_db| Event::ClientIsIdentified { has_run_db }),
    ]
}

/// The `db` of each node, with its project: the one that runs, and the one whose record the client's agent has.
#[derive(Default)]
struct History {
    running: BTreeMap<u8, (&'static str, ContainerRecord)>,
    listed: BTreeMap<u8, (&'static str, ContainerRecord)>,
    client: Option<Identity>,
    known: Knowledge,
}

impl History {
    fn apply(&mut self, event: Event) {
        match event {
            Event::RecordArrives(node) => {
                self.listed.remove(&node);
                self.listed.extend(self.running.get(&node).map(|db| (node, db.clone())));
            }
            Event::Run(node, project) => {
                let mut db = identity(project, "db");
                if node == 2 {
                    db.name = format!("{project}store");
                }
                let record = record(&format!("10.40.{node}.2"), &["db", &db.name]);
                self.running.insert(
                    node,
                    (project, ContainerRecord { identity: (node != 0).then_some(db), ..record }),
                );
            }
            Event::Stop(node) => drop(self.running.remove(&node)),
            Event::NodeIsLost(node) => drop(self.listed.remove(&node)),
            Event::AgentRestarts => {
                self.known.services = serde_json::from_value(serde_json::json!(self.known.services)).unwrap();
                (self.listed, self.client) = (BTreeMap::new(), None);
            }
            Event::ClientRestarts => self.client = None,
            Event::ClientIsIdentified { has_run_db } => {
                if has_run_db {
                    self.known.services.add_local("db", "shop", 0);
                }
                self.client = Some(identity("shop", "web"));
            }
        }
        let client = ContainerRecord { identity: self.client.clone(), ..record(&WEB.to_string(), &[]) };
        self.known.containers = self.listed.values().map(|(_, db)| db.clone()).chain([client]).collect();
        self.known.pending = [WEB.into()].into_iter().filter(|_| self.client.is_none()).collect();
        self.known.learn(0);
    }

    fn addresses_of(&self, project: &str) -> BTreeSet<IpAddr> {
        let own = self.listed.values().filter(|(of, _)| *of == project);
        own.map(|(_, db)| db.addresses[0].address.into()).collect()
    }
}

proptest! {
    #[test]
    fn project_with_a_db_never_gets_that_of_another(events in vec(event(), 1..60)) {
        let (mut history, mut has_db) = (History::default(), false);
        history.known.nodes.insert(OUTSIDER.into(), "hub.node".into());
        for event in events {
            history.apply(event);
            let (own, other) = (history.addresses_of("shop"), history.addresses_of("blog"));
            let all = &own | &other;
            has_db |= !own.is_empty() || matches!(event, Event::ClientIsIdentified { has_run_db: true });
            let answer = history.known.ask(WEB, "db");
            if history.client.is_some() {
                prop_assert_eq!(answer.as_ref(), Some(if has_db { &own } else { &all }));
            } else if has_db || !other.is_empty() {
                prop_assert_eq!(answer, None);
            }
            prop_assert_eq!(history.known.ask(WEB, "db.blog"), Some(other));
            prop_assert_eq!(history.known.ask(OUTSIDER, "db.shop"), Some(own));
            prop_assert_eq!(history.known.ask(OUTSIDER, "db"), Some(all));
        }
    }
}
