use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;
use weave_proto::identity::COMPOSE_SERVICE;
use weave_proto::networks::{Network, network_labels};
use weave_proto::peer::GossipVersion;
use weave_proto::peer::ipam::Signature;
use weave_proto::peer::labels::{LabelledContainer, NodeLabels};
use weave_proto::{PeerKey, PeerName, PeerUid};

use weave_proto::Nickname;

use super::*;
use crate::node_names::node_names;

/// A client without an identity.
pub(crate) const OUTSIDER: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 99);
/// A client of the project `shop`.
const WEB: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 98);

/// What an agent knows.
#[derive(Default)]
pub(crate) struct Knowledge {
    pub(crate) listings: Vec<Listing>,
    pub(crate) identities: IdentityTable,
    pub(crate) services: Services,
    pub(crate) nodes: NodeNames,
    pub(crate) is_starting: bool,
}

impl Knowledge {
    pub(crate) fn with_scope<T>(&self, client: Ipv4Addr, read: impl FnOnce(&Scope<'_>) -> T) -> T {
        let Self { identities, services, nodes, .. } = self;
        let listings = &Vec::from_iter(&self.listings);
        read(&Scope {
            client: client.into(),
            listings,
            identities,
            services,
            is_allowed_outside: false,
            nodes,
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
        self.services.learn(&Vec::from_iter(&self.listings), &self.identities, today);
    }

    /// Lists the container at `address` with only its networks, first that of the address.
    fn connect(&mut self, address: impl Into<IpAddr>, networks: &[&str]) {
        let network = |name: &&str| Network { name: (*name).to_owned(), is_internal: *name == "closed" };
        let labels = network_labels(&Vec::from_iter(networks.iter().map(network)));
        let address = address.into();
        match self.identities.local.get_mut(&address) {
            Some(Some(identity)) => identity.labels.extend(labels),
            Some(None) | None => drop(self.identities.unlabelled.insert(address, labels)),
        }
    }

    fn start_web(&mut self) {
        self.identities.local.insert(WEB.into(), Some(identity("shop", "web", WEB)));
    }
}

fn signed<C>(entries: C) -> Listing<C> {
    let signature = Signature { key: PeerKey([0; 32]), r: [0; 32], s: [0; 32] };
    Listing {
        owner: PeerName::from_bits([2; 6]),
        uid: PeerUid(1),
        version: GossipVersion(1),
        entries,
        signature,
    }
}

fn entry(name: &str, address: IpAddr) -> NameEntry {
    NameEntry { name: name.into(), address, container: "4f2a".into() }
}

fn sorted_listing(mut names: Vec<NameEntry>) -> Listing {
    names.sort();
    signed(Entries { names, groups: None })
}

pub(crate) fn listing(names: &[(&str, &str)]) -> Listing {
    sorted_listing(names.iter().map(|(name, address)| entry(name, address.parse().unwrap())).collect())
}

fn identity(project: &str, service: &str, address: Ipv4Addr) -> LabelledContainer {
    let labels = [(COMPOSE_SERVICE.to_owned(), service.to_owned())].into();
    LabelledContainer { address, namespace: project.into(), name: format!("{project}-{service}-1"), labels }
}

/// Returns an agent that runs the client of `shop`, and knows only the `db` of `blog`.
fn next_to_blog() -> (Knowledge, BTreeSet<IpAddr>) {
    let listings = vec![listing(&[("db", "10.40.0.2"), ("blog-db-1", "10.40.0.2")])];
    let mut known = Knowledge { listings, ..Knowledge::default() };
    known.start_web();
    (known, [[10, 40, 0, 2].into()].into())
}

#[test]
fn announced_service_hides_other_projects_until_it_expires() {
    let ((mut known, of_blog), mut of_peer) = (next_to_blog(), Services::default());
    of_peer.add_local("db", "shop", 0);
    assert_eq!(of_peer.announcements(100), []);
    known.listings.push(sorted_listing(of_peer.announcements(1)));
    known.learn(1);
    known.listings.pop();
    known.learn(100);
    assert_eq!(known.ask(WEB, "db"), Some([].into()), "the client still runs");
    known.identities.local.clear();
    known.learn(100);
    known.start_web();
    assert_eq!(known.ask(WEB, "db"), Some(of_blog));
}

#[test]
fn short_name_has_only_the_addresses_in_shared_networks() {
    let (mut known, of_blog) = next_to_blog();
    known.connect(WEB, &["front"]);
    known.identities.separating_peers.insert(known.listings[0].owner);
    assert_eq!(known.ask(WEB, "db"), None, "its networks are on their way");
    known.connect([10, 40, 0, 2], &["back", "front"]);
    assert_eq!(known.ask(WEB, "db"), Some([].into()), "the name is that of its address in another network");
    assert_eq!(known.ask(WEB, "db.blog").as_ref(), Some(&of_blog));
    assert_eq!(known.ask(OUTSIDER, "db").as_ref(), Some(&of_blog), "a node is in all networks");
    known.connect([10, 40, 0, 2], &["front", "back"]);
    assert_eq!(known.ask(WEB, "db"), Some(of_blog));

    let address = [192, 0, 2, 7].into();
    known
        .listings
        .push(sorted_listing(vec![NameEntry { container: String::new(), ..entry("printer", address) }]));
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
    known.listings.push(listing(&[("db.shop", "10.40.0.2")]));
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
    known.listings.push(listing(&[("job", "10.32.0.99"), ("shop_job_1", "10.32.0.99")]));
    assert_eq!(known.ask(OUTSIDER, "db"), Some([].into()));
}

#[test]
fn project_hides_a_common_domain_only_from_itself() {
    let (mut known, _) = next_to_blog();
    known.listings.push(listing(&[("web", "10.32.0.99"), ("dev-web-1", "10.32.0.99")]));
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
    known.listings.push(listing(&[
        (alias, "10.40.0.3"),
        ("auth", "10.40.0.3"),
        ("blog-auth-1", "10.40.0.3"),
    ]));
    known.listings.push(listing(&[
        (alias, "10.40.0.4"),
        ("auth", "10.40.0.4"),
        ("shop-auth-1", "10.40.0.4"),
    ]));
    known.learn(0);
    assert_eq!(ask(&known, WEB), Some([[10, 40, 0, 4].into()].into()));
    assert_eq!(ask(&known, OUTSIDER), None);
    known.listings.pop();
    assert_eq!(ask(&known, WEB), None);
}

#[test]
fn name_with_a_network_holds_only_for_its_members() {
    let (mut known, _) = next_to_blog();
    known.listings.push(listing(&[("db", "10.40.0.4"), ("shop-db-1", "10.40.0.4")]));
    known.connect(WEB, &["shop_back", "My.Net"]);
    known.connect([10, 40, 0, 2], &["blog_default"]);
    known.connect([10, 40, 0, 4], &[]);
    let ask = |client, name: &str| {
        known.with_scope(client, |scope| scope.resolve_outside_domain(name).map(Meaning::into_addresses))
    };
    for name in ["db.shop_back", "db.my.net"] {
        assert_eq!(ask(WEB, name), Some([[10, 40, 0, 4].into()].into()));
        assert_eq!(ask(OUTSIDER, name), None);
    }
    for name in ["db.shop_front", "dbmy.net", "www.my.net", "blog-db-1.my.net"] {
        assert_eq!(ask(WEB, name), None, "{name}");
    }
    known.identities.local.insert(OUTSIDER.into(), None);
    let waits = |name: &str| known.with_scope(OUTSIDER, |scope| scope.needs_networks(name));
    assert_eq!(["db.shop_back", "db.shop", "db.com", "www.test"].map(waits), [true, false, false, false]);
}

#[test]
fn name_with_a_network_means_its_members_of_all_projects() {
    let (mut known, of_blog) = next_to_blog();
    known.listings.push(listing(&[("db", "10.40.0.4"), ("shop-db-1", "10.40.0.4")]));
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

/// The identities of node 0 never arrive. The containers of node 2 have chosen names that do not show their projects.
const NODE_COUNT: u8 = 3;

/// Each node has one address, which the `db` of either project can get.
#[derive(Debug, Clone, Copy)]
enum Event {
    Run(u8, &'static str),
    Stop(u8),
    NamesArrive(u8),
    IdentitiesArrive(u8),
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
        4 => (0..NODE_COUNT).prop_map(Event::NamesArrive),
        3 => (1..NODE_COUNT).prop_map(Event::IdentitiesArrive),
        1 => (0..NODE_COUNT).prop_map(Event::NodeIsLost),
        1 => Just(Event::AgentRestarts),
        1 => Just(Event::ClientRestarts),
        3 => proptest::bool::weighted(0.1).prop_map(|has_run_db| Event::ClientIsIdentified { has_run_db }),
    ]
}

/// The `db` of each node: the one that runs, and those whose names and identity have reached the client's agent.
#[derive(Default)]
struct History {
    running: BTreeMap<u8, LabelledContainer>,
    named: BTreeMap<u8, LabelledContainer>,
    identified: BTreeMap<u8, LabelledContainer>,
    client: Option<LabelledContainer>,
    known: Knowledge,
}

impl History {
    fn apply(&mut self, event: Event) {
        let deliver = |to: &mut BTreeMap<_, _>, node| match self.running.get(&node) {
            Some(db) => drop(to.insert(node, db.clone())),
            None => drop(to.remove(&node)),
        };
        match event {
            Event::NamesArrive(node) => deliver(&mut self.named, node),
            Event::IdentitiesArrive(node) => deliver(&mut self.identified, node),
            Event::Run(node, project) => {
                let mut db = identity(project, "db", Ipv4Addr::new(10, 40, node, 2));
                if node == 2 {
                    db.name = format!("{project}store");
                }
                self.running.insert(node, db);
            }
            Event::Stop(node) => drop(self.running.remove(&node)),
            Event::NodeIsLost(node) => drop(self.named.remove(&node)),
            Event::AgentRestarts => {
                self.known.services = serde_json::from_value(serde_json::json!(self.known.services)).unwrap();
                (self.named, self.client) = (BTreeMap::new(), None);
            }
            Event::ClientRestarts => self.client = None,
            Event::ClientIsIdentified { has_run_db } => {
                if has_run_db {
                    self.known.services.add_local("db", "shop", 0);
                }
                self.client = Some(identity("shop", "web", WEB));
            }
        }
        let names =
            |db: &LabelledContainer| ["db", &db.name].map(|name| entry(name, db.address.into())).into();
        self.known.listings = self.named.values().map(names).map(sorted_listing).collect();
        let labels =
            NodeLabels { containers: self.identified.values().cloned().collect(), ..NodeLabels::default() };
        self.known.identities = IdentityTable::default();
        self.known.identities.add_listing(&Arc::new(signed(labels)), |_| true);
        self.known.identities.local.insert(WEB.into(), self.client.clone());
        self.known.learn(0);
    }

    /// Returns the addresses of which the agent can know that they are the `db` of a project.
    fn addresses_of(&self, project: &str) -> BTreeSet<IpAddr> {
        let recognisable =
            self.named.iter().filter(|&(node, db)| *node != 2 || self.identified.get(node) == Some(db));
        recognisable.filter(|(_, db)| db.namespace == project).map(|(_, db)| db.address.into()).collect()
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
            let all: BTreeSet<IpAddr> = history.named.values().map(|db| db.address.into()).collect();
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
