use proptest::prelude::*;
use weave_proto::peer::directory::Content as _;
use weave_proto::routes::ExitNode;

use super::*;

const DEFAULT: &str = "0.0.0.0/0 eth0 via=198.51.100.1";
const DEFAULT6: &str = "::/0 eth0 via=fe80::1";
const LAN: &str = "192.168.7.0/24 lan0";

fn cidr(text: &str) -> Cidr {
    text.parse().unwrap()
}

/// Parses a route such as `10.0.0.0/8 eth0 via=192.0.2.1 src=192.0.2.9 table=52 down`.
fn host_route(text: &str) -> HostRoute {
    let words = Vec::from_iter(text.split(' '));
    let value = |key: &str| words.iter().find_map(|word| word.strip_prefix(key));
    let address = |key| value(key).map(|text| text.parse().unwrap());
    let (network, device) = (cidr(words[0]), words[1]);
    let own = match (device, network.first().is_ipv4()) {
        ("eth0", true) => "198.51.100.2".parse().unwrap(),
        ("eth0", false) => "2001:db8::2".parse().unwrap(),
        ("tun0", _) => "10.8.0.2".parse().unwrap(),
        _ => address_at(position(network.first()) + 2, network.first()),
    };
    HostRoute {
        network,
        table: value("table=").map_or(254, |table| table.parse().unwrap()),
        kind: if device == "docker0" { HostRouteKind::Guests } else { HostRouteKind::Network },
        hops: vec![Hop { device: device.to_owned(), gateway: address("via="), source: Some(own) }],
        is_working: !words.contains(&"down"),
        preferred_source: address("src="),
    }
}

fn best_route(table: &[HostRoute], address: IpAddr) -> Option<HostRoute> {
    table
        .iter()
        .filter(|route| route.network.contains(address))
        .max_by_key(|route| route.network.prefix())
        .cloned()
}

/// An exit node of one route, which restarts for each survey.
struct Node {
    routes: Vec<Route>,
    remembered: Remembered,
}

impl Node {
    fn new(to: &str) -> Self {
        let via = vec![ExitNode { node: "exit".to_owned(), peer: None }];
        let route = Route { to: to.parse().unwrap(), via, from: Vec::new(), except: Vec::new() };
        Self { routes: vec![route], remembered: Remembered::new() }
    }

    fn survey(&mut self, table: &[&str]) -> Survey {
        let table = Vec::from_iter(table.iter().map(|text| host_route(text)));
        let mut known = KnownNetworks::new(&self.routes);
        for route in &table {
            known.note(route.network, RouteOrigin::Static);
        }
        let inputs = SurveyInputs {
            routes: &self.routes,
            pod_cidrs: &[Cidr::DEFAULT_POD_CIDR, cidr("fd77::a20:0/108")],
            known: known.networks(),
            remembered: &self.remembered,
            no_masquerade: &[],
        };
        let survey = Survey::new(inputs, |address| best_route(&table, address));
        assert!(survey.listing.is_valid());
        self.remembered.clone_from(&survey.remembered);
        survey
    }

    /// Returns the devices of the report, and the lost networks after a `!`.
    fn report(&mut self, table: &[&str]) -> String {
        let ExitReport { uplinks, lost, .. } = self.survey(table).listing.reports.remove(0);
        let devices = uplinks.into_iter().map(|uplink| uplink.device);
        Vec::from_iter(devices.chain(lost.iter().map(|network| format!("!{network}")))).join(" ")
    }
}

#[test]
fn default_gateway_serves_a_network_until_that_has_had_its_own_way() {
    let mut node = Node::new("192.168.7.0/24");
    assert_eq!(node.report(&[]), "");
    assert_eq!(node.report(&[DEFAULT]), "eth0");
    assert_eq!(node.report(&[DEFAULT, LAN]), "lan0");
    assert_eq!(node.report(&[DEFAULT, "192.168.7.0/24 lan0 down"]), "!192.168.7.0/24");
    assert_eq!(node.report(&[DEFAULT]), "!192.168.7.0/24");
    assert_eq!(node.report(&[DEFAULT, "192.168.0.0/16 eth0 via=198.51.100.1"]), "!192.168.7.0/24");
    assert_eq!(node.report(&[DEFAULT, "192.168.7.0/24 eth0 via=198.51.100.7"]), "eth0");
    assert_eq!(node.report(&[DEFAULT]), "!192.168.7.0/24");
}

#[test]
fn explicit_route_through_the_default_gateway_ends_the_loss() {
    let mut node = Node::new("192.168.7.0/24");
    node.survey(&[DEFAULT, LAN]);
    assert_eq!(node.report(&[DEFAULT, "192.168.7.0/24 eth0 via=198.51.100.1"]), "eth0");
    assert_eq!(node.report(&[DEFAULT]), "eth0");
}

#[test]
fn wider_route_replaces_a_lan_only_on_its_device() {
    let mut node = Node::new("192.168.7.0/24");
    let vpn = "192.168.0.0/16 tun0";
    assert_eq!(node.report(&[DEFAULT, vpn]), "tun0");
    assert_eq!(node.report(&[DEFAULT, vpn, LAN]), "lan0");
    assert_eq!(node.report(&[DEFAULT, vpn]), "!192.168.7.0/24");
    assert_eq!(node.report(&[DEFAULT, vpn, "192.168.6.0/23 lan0"]), "lan0");
    assert_eq!(node.report(&[DEFAULT, vpn, "192.168.6.0/23 lan1"]), "lan1");
}

#[test]
fn wide_route_is_withdrawn_with_its_last_lan() {
    let mut node = Node::new("192.168.0.0/16");
    let other = "192.168.9.0/24 lan1";
    assert_eq!(node.report(&[DEFAULT, LAN, other]), "eth0 lan0 lan1");
    assert_eq!(node.report(&[DEFAULT, other]), "eth0 lan1 !192.168.7.0/24");
    assert_eq!(node.report(&[DEFAULT]), "!192.168.7.0/24 !192.168.9.0/24");
    node.routes[0].except = vec![cidr("192.168.7.0/24"), cidr("192.168.8.0/23")];
    assert_eq!(node.report(&[DEFAULT]), "eth0");
}

#[test]
fn bridges_of_guests_and_peers_of_a_vpn_come_and_go() {
    let mut node = Node::new("172.16.0.0/12");
    assert_eq!(node.report(&[DEFAULT, "172.17.0.0/16 docker0 down"]), "eth0");
    assert_eq!(Node::new("172.17.0.0/16").report(&[DEFAULT, "172.17.0.0/16 docker0 down"]), "!172.17.0.0/16");

    let mut node = Node::new("100.64.0.0/10");
    let peers = ["100.100.1.1/32 tun0 table=52", "100.100.1.2/32 tun0 table=52"];
    node.survey(&[DEFAULT, peers[0], peers[1]]);
    assert_eq!(node.report(&[DEFAULT, peers[0]]), "eth0 tun0");
    assert_eq!(node.report(&[DEFAULT]), "!100.100.1.1/32 !100.100.1.2/32");
}

#[test]
fn each_family_of_a_default_route_has_its_own_state() {
    let mut node = Node::new("default");
    assert_eq!(node.report(&[DEFAULT]), "eth0");
    assert_eq!(node.report(&[DEFAULT, DEFAULT6]), "eth0 eth0");
    assert_eq!(node.report(&[DEFAULT]), "eth0 !::/0");
    assert_eq!(node.report(&[DEFAULT6]), "eth0 !0.0.0.0/0");
    assert_eq!(node.report(&[LAN]), "!0.0.0.0/0 !::/0");
}

#[test]
fn default_route_leaves_out_lans_but_no_other_public_network() {
    let table = [
        DEFAULT,
        DEFAULT6,
        LAN,
        "198.51.100.0/24 eth0",
        "2001:db8::/64 eth0",
        "192.0.2.0/24 dmz",
        "203.0.113.0/24 tun0",
    ];
    assert_eq!(Node::new("default").survey(&table).rules.lans, [cidr("192.0.2.0/24"), cidr("2001:db8::/64")]);
}

#[test]
fn packets_get_the_source_of_their_route() {
    let table = ["0.0.0.0/0 eth0 via=198.51.100.1 src=198.51.100.77", "203.0.113.0/24 eth0 via=198.51.100.1"];
    let Survey { rules, listing, .. } = Node::new("default").survey(&table);
    let source_for = |server: &str| rules.sources_for(server.parse().unwrap())[0].to_string();
    assert_eq!([source_for("192.0.2.1"), source_for("203.0.113.1")], ["198.51.100.77", "198.51.100.2"]);
    assert_eq!(listing.reports[0].uplinks.len(), 2);
}

#[test]
fn routing_daemon_causes_no_survey_for_unrelated_networks() {
    let mut known =
        KnownNetworks::new(&[Node::new("default").routes, Node::new("10.0.0.0/8").routes].concat());
    assert!(!known.note(cidr("20.1.2.0/24"), RouteOrigin::Dynamic));
    assert!(known.note(cidr("198.41.0.0/24"), RouteOrigin::Dynamic));
    for number in 0..=2000_u32 {
        assert!(known.note(Cidr::host((0x0a00_0000 + number).to_be_bytes().into()), RouteOrigin::Dynamic));
    }
    assert!(known.note(cidr("192.0.2.0/24"), RouteOrigin::Connected));
    assert_eq!(known.networks().len(), 257);
}

proptest! {
    /// A new table meets the old rules, as while no agent runs, and then its own.
    #[test]
    fn packets_for_a_lan_never_reach_the_default_gateway(
        to in prop::sample::select(vec!["192.168.0.0/16", "192.168.6.0/23", "192.168.7.0/24", "192.168.7.50"]),
        tables in prop::collection::vec(prop::sample::subsequence(vec![
            LAN, "192.168.7.0/26 lan1", "192.168.7.32/27 eth0 via=198.51.100.7", "192.168.9.0/24 lan2 down",
            "192.168.4.0/22 tun0", "192.0.0.0/8 eth0 via=198.51.100.1",
        ], 0..6), 1..8),
    ) {
        let printer = "192.168.7.50".parse().unwrap();
        let mut node = Node::new(to);
        let mut rules = UplinkRules::default();
        let mut had_own_way = false;
        for mut table in tables {
            table.push(DEFAULT);
            let route = best_route(&Vec::from_iter(table.iter().map(|text| host_route(text))), printer).unwrap();
            let is_to_gateway = route.hops[0].gateway == "198.51.100.1".parse().ok();
            let passes = |rules: &UplinkRules| match rules.guards.iter().find(|(part, _)| part.contains(printer)) {
                Some((_, Guard::Nowhere)) => false,
                Some((_, Guard::NotByDefaultRoute)) => !is_to_gateway,
                Some((_, Guard::Anywhere)) | None => true,
            };
            let is_leak = had_own_way && is_to_gateway;
            prop_assert!(!(is_leak && passes(&rules)), "{table:?}");
            rules = node.survey(&table).rules;
            prop_assert!(!(is_leak && passes(&rules)), "{table:?}");
            let is_meant = route.network.prefix() == 27 || !had_own_way;
            prop_assert!(!is_meant || passes(&rules), "{table:?}");
            had_own_way |= !is_to_gateway;
        }
    }
}
