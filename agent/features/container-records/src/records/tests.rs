#![expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]

use proptest::collection::vec;
use proptest::prelude::*;
use weave_proto::Nickname;
use weave_proto::containers::PeerState;
use weave_proto::local::cni::PodPort;
use weave_proto::peer::directory::Content as _;

use super::*;
use crate::disagreement_warning;

const ME: PeerName = PeerName::from_bits([2; 6]);
const PEER: PeerName = PeerName::from_bits([4; 6]);
const ADDRESSES: u8 = 4;

/// A kind of container, which can run again and again.
#[derive(Debug, Clone, Copy)]
struct Service {
    name: &'static str,
    networks: &'static [&'static str],
}

const SERVICES: [Service; 4] = [
    Service { name: "db", networks: &["back"] },
    Service { name: "api", networks: &["back", "front"] },
    Service { name: "web", networks: &["front"] },
    Service { name: "job", networks: &["front"] },
];

fn network(name: &str) -> Network {
    Network { name: name.to_owned(), is_internal: name == "back" }
}

fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 32, 0, number)
}

fn empty_table() -> ContainerTable {
    let state = PeerState {
        nickname: Nickname::lossy("other"),
        version: None,
        unreachable_since: None,
        separates_networks: true,
        has_policies: true,
    };
    let mut table = ContainerTable::new(ME);
    table.set_peers([(PEER, state)].into());
    table
}

/// One interface of a running container, with all that its sources can say.
#[derive(Debug, Clone)]
struct Truth {
    service: Service,
    run: u32,
    stored: StoredInterface,
    names: InterfaceNames,
    health: HealthReport,
}

impl Truth {
    fn new(service: Service, run: u32, own_network: &str, number: u8) -> Self {
        let (id, address) = (format!("{run:012}"), IpAddr::V4(address(number)));
        let labels = [("app".to_owned(), service.name.to_owned())].into();
        let description =
            ContainerDescription { name: Some(service.name.to_owned()), labels, ..Default::default() };
        let file = InterfaceFile {
            description: Some(description),
            network: Some(network(own_network)),
            sandbox: Some(format!("/netns/{run}")),
            ..InterfaceFile::default()
        };
        let name = format!("{run}-{own_network}");
        let stored = StoredInterface {
            key: AttachmentKey { container: format!("{name}@docker"), interface: "eth0".to_owned() },
            port: PodPort { host_interface: name.clone(), mac: [2; 6], address, netns: name, pod: None },
            runtime: Runtime::Docker,
            file: Some(file),
        };
        let names = vec![DnsName { name: service.name.to_owned(), address }];
        let health = if service.name == "job" { Health::Starting } else { Health::Healthy };
        let health = HealthReport { address, container: id.clone(), health };
        Self { service, run, stored, names: InterfaceNames { container: Some(id), names }, health }
    }

    fn input(&self, knowledge: Knowledge) -> Input {
        let file = self.stored.file.clone().and_then(|file| match knowledge {
            Knowledge::All => Some(file),
            Knowledge::NoDescription => Some(InterfaceFile { description: None, ..file }),
            Knowledge::NoNetwork => {
                Some(InterfaceFile { network: None, sandbox: None, is_replacement: true, ..file })
            }
            Knowledge::NoFile => None,
        });
        Input::Interface(
            self.stored.key.clone(),
            Some(Box::new(StoredInterface { file, ..self.stored.clone() })),
        )
    }
}

/// How much the file of an interface has.
#[derive(Debug, Clone, Copy)]
enum Knowledge {
    All,
    NoDescription,
    NoNetwork,
    NoFile,
}

#[derive(Debug, Clone, Copy)]
enum Event {
    /// A service starts at the free addresses from this one on.
    Start(usize, u8, Knowledge),
    Stop(u8),
    /// The file at an address is read again.
    Read(u8, Knowledge),
    Names(u8),
    /// The runtime reports the health, also of containers that have ended.
    Health,
    Failing(bool),
    Wait,
    Restart(Knowledge),
    /// All containers end while the agent is down.
    Reboot,
    PeerHears,
    PeerConfirms,
}

fn event() -> impl Strategy<Value = Event> {
    use Knowledge::{All, NoDescription, NoFile, NoNetwork};
    let knowledge =
        || prop_oneof![3 => Just(All), 2 => Just(NoDescription), 1 => Just(NoNetwork), 1 => Just(NoFile)];
    prop_oneof![
        5 => (0..SERVICES.len(), 0..ADDRESSES, knowledge()).prop_map(|(service, at, it)| Event::Start(service, at, it)),
        4 => (0..ADDRESSES).prop_map(Event::Stop),
        4 => (0..ADDRESSES, knowledge()).prop_map(|(at, it)| Event::Read(at, it)),
        2 => (0..ADDRESSES).prop_map(Event::Names),
        1 => Just(Event::Health),
        1 => any::<bool>().prop_map(Event::Failing),
        1 => Just(Event::Wait),
        1 => knowledge().prop_map(Event::Restart),
        1 => Just(Event::Reboot),
        2 => Just(Event::PeerHears),
        1 => Just(Event::PeerConfirms),
    ]
}

/// A node, and one peer that hears its listings only sometimes.
struct World {
    now: Instant,
    runs: u32,
    running: BTreeMap<u8, Truth>,
    last_health: BTreeMap<u8, HealthReport>,
    records: Records,
    /// Built only from the updates.
    table: ContainerTable,
    /// The record that the peer has for each address, and the run to which it belongs.
    of_peer: BTreeMap<u8, (ContainerRecord, u32)>,
    heard_at: HistoryTime,
}

fn started(history: History, inputs: Vec<Input>) -> Records {
    let mut records = Records::default();
    records.start(Start { history, had_rules: true, has_dns: true }, inputs);
    records.handle(Input::Peers([PEER].into()));
    records
}

impl World {
    fn new() -> Self {
        Self {
            now: Instant::now(),
            runs: 0,
            running: BTreeMap::new(),
            last_health: BTreeMap::new(),
            records: started(History::default(), Vec::new()),
            table: empty_table(),
            of_peer: BTreeMap::new(),
            heard_at: HistoryTime::default(),
        }
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Start(service, first, knowledge) => self.start(SERVICES[service], first, knowledge),
            Event::Stop(at) => {
                let run = self.running.get(&at).map(|truth| truth.run);
                for (_, truth) in self.running.extract_if(.., |_, truth| Some(truth.run) == run) {
                    self.records.handle(Input::Names(truth.stored.key.clone(), InterfaceNames::default()));
                    self.records.handle(Input::Interface(truth.stored.key, None));
                }
            }
            Event::Read(at, knowledge) => {
                self.running
                    .get(&at)
                    .into_iter()
                    .for_each(|truth| self.records.handle(truth.input(knowledge)));
            }
            Event::Names(at) => {
                if let Some(truth) = self.running.get(&at) {
                    self.records.handle(Input::Names(truth.stored.key.clone(), truth.names.clone()));
                }
            }
            Event::Health => {
                self.last_health.extend(self.running.iter().map(|(&at, truth)| (at, truth.health.clone())));
                self.records
                    .handle(Input::Health(Runtime::Docker, self.last_health.values().cloned().collect()));
            }
            Event::Failing(is_failing) => self.records.handle(Input::Failing(Runtime::Docker, is_failing)),
            Event::Wait => self.now += PENDING_TIMEOUT,
            Event::Restart(knowledge) => {
                let saved = serde_json::to_string(self.records.history()).unwrap();
                let inputs = self.running.values().map(|truth| truth.input(knowledge)).collect();
                (self.records, self.table) =
                    (started(serde_json::from_str(&saved).unwrap(), inputs), empty_table());
            }
            Event::Reboot => {
                self.running.clear();
                self.apply(Event::Restart(Knowledge::All));
            }
            Event::PeerHears => {
                let record = |at| self.table.record_at(address(at).into()).unwrap().clone();
                self.of_peer =
                    self.running.iter().map(|(&at, truth)| (at, (record(at), truth.run))).collect();
                self.heard_at = self.records.time();
            }
            Event::PeerConfirms => self.records.handle(Input::Confirmed(PEER, self.heard_at)),
        }
        let Update { removed, added, .. } = self.records.poll(self.now);
        removed.iter().for_each(|listed| self.table.remove(ME, listed.item(), |_| true));
        added.iter().for_each(|listed| self.table.insert(ME, listed.item(), |_| true));
    }

    fn start(&mut self, service: Service, first: u8, knowledge: Knowledge) {
        let free = Vec::from_iter((first..ADDRESSES).filter(|at| !self.running.contains_key(at)));
        if free.len() < service.networks.len() {
            return;
        }
        self.runs += 1;
        for (at, network) in free.into_iter().zip(service.networks) {
            let truth = Truth::new(service, self.runs, network, at);
            self.records.handle(truth.input(knowledge));
            self.running.insert(at, truth);
        }
    }

    fn record(&self, at: u8) -> Option<&ContainerRecord> {
        self.table.record_at(address(at).into())
    }

    fn is_withheld(&self, at: u8) -> bool {
        self.records.withheld(&self.table).contains_key(&address(at).into())
    }

    fn deliver_everything(&mut self) {
        for at in 0..ADDRESSES {
            self.apply(Event::Read(at, Knowledge::All));
            self.apply(Event::Names(at));
        }
        for event in [Event::Health, Event::PeerHears, Event::PeerConfirms] {
            self.apply(event);
        }
    }
}

/// Returns whether a record grants nothing that a service lacks.
fn grants_at_most(record: &ContainerRecord, service: Service) -> bool {
    let real = Vec::from_iter(service.networks.iter().map(|name| network(name)));
    !record.networks.is_empty()
        && record.networks.iter().all(|network| network.is_lost() || real.contains(network))
        && (record.is_internal() || real.iter().any(|network| !network.is_internal))
        && record.identity.as_ref().is_none_or(|identity| identity.labels["app"] == service.name)
}

proptest! {
    #[test]
    fn records_converge_and_never_grant_more_than_the_truth(events in vec(event(), 1..80)) {
        let mut world = World::new();
        for event in events {
            let before = Vec::from_iter((0..ADDRESSES).map(|at| world.record(at).cloned()));
            world.apply(event);
            prop_assert!(world.records.listing().is_valid());
            prop_assert_eq!(world.table.local().len(), world.running.len());
            for (&at, truth) in &world.running {
                let record = world.record(at).unwrap();
                prop_assert!(grants_at_most(record, truth.service), "{:?}", record);
                prop_assert!(record.health.is_none_or(|health| health == truth.health.health));
                if let Some((believed, _)) = world.of_peer.get(&at).filter(|(_, run)| *run != truth.run) {
                    prop_assert!(grants_at_most(believed, truth.service) || world.is_withheld(at), "{:?}", believed);
                }
                if let (Event::Read(..), Some(before)) = (event, &before[usize::from(at)]) {
                    prop_assert!(before.identity.is_none() || before.identity == record.identity);
                    prop_assert!(before.networks.iter().all(|it| it.is_lost() || record.networks.contains(it)));
                }
            }
        }

        world.deliver_everything();
        let mut direct = World { running: world.running.clone(), ..World::new() };
        direct.deliver_everything();
        prop_assert_eq!(world.records.listing().items, direct.records.listing().items);
        prop_assert!(world.records.unaware_peers().is_empty() && world.records.poll_timeout().is_none());
        prop_assert!(world.records.withheld(&world.table).is_empty());
    }
}

#[test]
fn only_another_container_waits_for_a_peer_that_is_off() {
    let mut world = World::new();
    let mut run = |service| {
        world.apply(Event::Stop(0));
        world.apply(Event::Start(service, 0, Knowledge::NoDescription));
        world.apply(Event::Read(0, Knowledge::All));
        world.apply(Event::Restart(Knowledge::All));
        world.is_withheld(0)
    };
    assert_eq!([2, 2, 2, 3].map(&mut run), [false, false, false, true]);

    let mut peers = world.table.peers().clone();
    peers.values_mut().for_each(|peer| peer.has_policies = false);
    world.table.set_peers(peers);
    assert!(!world.is_withheld(0), "without policies, only the networks matter");
    world.apply(Event::Stop(0));
    world.apply(Event::Start(0, 0, Knowledge::All));
    assert!(world.is_withheld(0));
}

#[test]
fn node_may_differ_from_the_others_only_if_it_has_done_so_before() {
    let mut world = World::new();
    let open = Network { is_internal: false, ..network("back") };
    let record = ContainerRecord {
        addresses: vec![ContainerAddress { address: address(9), network: open.name.clone() }],
        networks: vec![open],
        cni_network: Some("weave".to_owned()),
        ..ContainerRecord::default()
    };
    world.table.insert(PEER, &Item::Container(record.into()), |_| true);
    let admit = |world: &World, declaration| {
        world
            .records
            .admit(&world.table, &[declaration], &ContainerLabels::new())
            .map_err(|it| it.to_string())
    };
    let back = || Declaration::from(&network("back"));
    assert!(admit(&world, back()).unwrap_err().contains("back is not internal on other"));
    assert!(
        admit(&world, Declaration::CniNetwork("second".to_owned())).unwrap_err().contains("network weave")
    );
    assert_eq!(admit(&world, Declaration::CniNetwork("weave".to_owned())), Ok(()));
    assert_eq!(disagreement_warning(&world.table), None);

    world.apply(Event::Start(0, 0, Knowledge::All));
    assert!(
        disagreement_warning(&world.table)
            .unwrap()
            .contains("back is internal on this node, but not on other")
    );
    world.apply(Event::Stop(0));
    assert_eq!(admit(&world, back()), Ok(()));
}

#[test]
fn labels_of_all_containers_fit_into_one_listing() {
    let labels = ContainerLabels::from_iter((0..200).map(|number| (format!("{number:050}"), "v".repeat(60))));
    let mut records = started(History::default(), Vec::new());
    let mut isolated = Vec::new();
    for number in 0..=u8::MAX {
        let is_admitted = records.admit(&empty_table(), &[], &labels).is_ok();
        let mut truth = Truth::new(SERVICES[0], number.into(), "back", number);
        truth.stored.file.as_mut().unwrap().description.as_mut().unwrap().labels.clone_from(&labels);
        records.handle(truth.input(Knowledge::All));
        let interface = records.poll(Instant::now()).interfaces.pop_first().unwrap().1.unwrap();
        assert_eq!(interface.identity.is_ok(), is_admitted);
        isolated.extend(interface.identity.err());
    }
    assert_eq!(isolated.first(), Some(&Unidentified::NoRoomForLabels));
    assert!(json_len(&records.listing()) < MAX_DETAIL_BYTES * 5 / 4);
}

#[test]
fn restarted_container_keeps_its_connections_when_it_leaves_a_network() {
    let mut world = World::new();
    for _ in 0..6 {
        world.apply(Event::Stop(0));
        world.apply(Event::Start(1, 0, Knowledge::All));
    }
    world.records.handle(Input::Interface(world.running[&1].stored.key.clone(), None));
    world.apply(Event::Wait);
    assert_eq!(world.record(0).unwrap().networks, [network("back")]);
    assert!(!world.is_withheld(0));
    assert_eq!(world.records.unaware_peers(), [PEER].into());
}

#[test]
fn many_former_containers_of_one_network_withhold_nothing_without_policies() {
    let (mut history, at) = (History::default(), address(0));
    history.set_peers(&[PEER].into());
    let job = |number: u8| {
        let identity =
            Identity { namespace: "ci".to_owned(), name: number.to_string(), labels: ContainerLabels::new() };
        Rights::from(&ContainerRecord {
            identity: Some(identity),
            networks: vec![Network::default()],
            ..Default::default()
        })
    };
    for number in 0..10 {
        let key = AttachmentKey { container: number.to_string(), interface: "eth0".to_owned() };
        history.set_holder(at, Some((key, job(number))));
    }
    assert_eq!(
        [false, true].map(|has_policies| history.must_withhold(at, &job(0), PEER, has_policies)),
        [false, true]
    );
}

fn record_of_peer() -> ContainerRecord {
    let addresses = vec![ContainerAddress { address: address(9), network: "back".to_owned() }];
    ContainerRecord { addresses, ..ContainerRecord::default() }
}

#[test]
fn node_that_is_off_prevents_only_the_opening_of_its_network() {
    let mut table = empty_table();
    let mut peers = table.peers().clone();
    peers.values_mut().for_each(|peer| peer.unreachable_since = Some(Instant::now()));
    table.set_peers(peers);
    let record = ContainerRecord { networks: vec![network("back"), network("front")], ..record_of_peer() };
    table.insert(PEER, &Item::Container(record.into()), |_| true);
    let is_admitted = |name, is_internal| {
        let declaration = Declaration::from(&Network { is_internal, ..network(name) });
        Records::default().admit(&table, &[declaration], &ContainerLabels::new()).is_ok()
    };
    assert!(is_admitted("front", true) && !is_admitted("back", false));
}

#[test]
fn upgraded_node_keeps_the_name_of_its_cni_network() {
    let mut table = empty_table();
    let record = ContainerRecord { cni_network: Some("weave".to_owned()), ..record_of_peer() };
    table.insert(PEER, &Item::Container(record.into()), |_| true);
    let mut old = Truth::new(SERVICES[2], 1, "weave", 0);
    old.stored.runtime = Runtime::Other;
    let mut records = started(History::default(), vec![old.input(Knowledge::All)]);
    let is_admitted = |records: &Records, name: &str| {
        records.admit(&table, &[Declaration::CniNetwork(name.to_owned())], &ContainerLabels::new()).is_ok()
    };
    assert!(is_admitted(&records, "mynet"));

    old.stored.file.as_mut().unwrap().cni_network = Some("mynet".to_owned());
    records.handle(old.input(Knowledge::All));
    records.poll(Instant::now());
    assert!(is_admitted(&records, "mynet") && !is_admitted(&records, "third"));
}

#[test]
fn node_without_peers_remembers_no_former_containers() {
    let (mut history, stored) = (History::default(), Truth::new(SERVICES[0], 1, "back", 0).stored);
    history.set_holder(address(0), Some((stored.key, Rights::from(&ContainerRecord::default()))));
    history.set_holder(address(0), None);
    assert_eq!(history, History::default());
}
