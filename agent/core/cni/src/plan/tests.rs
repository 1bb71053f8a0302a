use super::*;

fn bridge() -> BridgeInfo {
    BridgeInfo {
        name: "weave".to_owned(),
        index: 7,
        mac: [2, 0, 0, 0, 0, 1],
        address: Some("10.32.0.1".parse().unwrap()),
        mtu: 1450,
        ipv6: None,
        is_ipv6_only: false,
        has_multicast: false,
        has_dns: false,
        dns_domain: None,
        range: "10.32.0.0/12".parse().unwrap(),
    }
}

fn route(dst: &str, gw: Option<&str>) -> Route {
    Route { dst: dst.parse().unwrap(), gw: gw.map(|gw| gw.parse().unwrap()) }
}

fn given(address: &str, prefix: u8, gateway: Option<&str>) -> DelegatedAddress {
    DelegatedAddress {
        address: address.parse().unwrap(),
        prefix,
        gateway: gateway.map(|gateway| gateway.parse().unwrap()),
    }
}

fn texts(routes: &[Route]) -> Vec<String> {
    let text = |route: &Route| format!("{} via {}", route.dst, route.gw.unwrap());
    routes.iter().map(text).collect()
}

#[test]
fn only_settings_that_contradict_the_node_are_errors() {
    let settings = Settings::default();
    assert_eq!(check_settings(&settings, &bridge()), Ok(()));
    let all = Settings {
        address: None,
        ipv6_address: None,
        bridge: Some("weave".to_owned()),
        hairpin: Some(true),
        mtu: Some(9000),
        subnet: Some("10.32.0.0/12".parse().unwrap()),
        routes: None,
    };
    assert_eq!(check_settings(&all, &bridge()), Ok(()));
    let contradictions = [
        ("bridge", Settings { bridge: Some("docker0".to_owned()), ..Settings::default() }),
        ("hairpinMode", Settings { hairpin: Some(false), ..Settings::default() }),
        ("ipam.subnet", Settings { subnet: Some("10.40.0.0/16".parse().unwrap()), ..Settings::default() }),
        ("mtu", Settings { mtu: Some(67), ..Settings::default() }),
    ];
    for (field, settings) in contradictions {
        let error = check_settings(&settings, &bridge()).unwrap_err();
        assert_eq!(error.code, ErrorCode::InvalidConfig);
        assert!(error.msg.starts_with(field) && !error.details.is_empty(), "{error}");
    }
}

#[test]
fn configured_mtu_can_only_lower_that_of_the_network() {
    for (wanted, expected) in [(None, 1450), (Some(1400), 1400), (Some(9000), 1450)] {
        assert_eq!(mtu(&Settings { mtu: wanted, ..Settings::default() }, &bridge()), expected);
    }
}

#[test]
fn configured_routes_replace_the_default_route() {
    let own = "10.32.0.1".parse().unwrap();
    type Case = (&'static str, Option<Vec<Route>>, &'static [&'static str]);
    let table: [Case; 6] = [
        ("no list", None, &["10.32.0.0/12 via 10.32.0.1", "0.0.0.0/0 via 10.32.0.1"]),
        ("an empty list", Some(vec![]), &["10.32.0.0/12 via 10.32.0.1"]),
        (
            "one without a gateway",
            Some(vec![route("10.0.0.0/8", None)]),
            &["10.32.0.0/12 via 10.32.0.1", "10.0.0.0/8 via 10.32.0.1"],
        ),
        (
            "one with the gateway",
            Some(vec![route("0.0.0.0/0", Some("10.32.0.1"))]),
            &["10.32.0.0/12 via 10.32.0.1", "0.0.0.0/0 via 10.32.0.1"],
        ),
        (
            "the range itself, twice",
            Some(vec![route("10.32.0.0/12", None); 2]),
            &["10.32.0.0/12 via 10.32.0.1"],
        ),
        ("one of another family", Some(vec![route("::/0", None)]), &["10.32.0.0/12 via 10.32.0.1"]),
    ];
    for (case, wanted, expected) in table {
        let settings = Settings { routes: wanted, ..Settings::default() };
        assert_eq!(texts(&routes(&settings, None, own, &bridge()).unwrap()), expected, "{case}");
    }
}

#[test]
fn pod_with_other_networks_gets_only_missing_routes() {
    let (own, range) = ("10.32.0.1", "10.32.0.0/12");
    let foreign = [route("0.0.0.0/0", Some("192.168.5.1")), route("192.168.5.0/24", None)];
    let ours = [route("0.0.0.0/0", Some(own)), route("10.32.0.1/32", None)];
    let (default, named) = (route("0.0.0.0/0", Some(own)), route("10.96.0.0/16", Some(own)));
    let own_range = route(range, Some(own));
    type Case<'a> = (&'a str, &'a [Route], &'a [Route], &'a [&'a str]);
    let table: [Case<'_>; 5] = [
        (
            "another network has the default route",
            std::slice::from_ref(&default),
            &foreign,
            &["10.32.0.0/12 via 10.32.0.1"],
        ),
        (
            "no network has it",
            std::slice::from_ref(&default),
            &foreign[1..],
            &["10.32.0.0/12 via 10.32.0.1", "0.0.0.0/0 via 10.32.0.1"],
        ),
        ("another interface has this network", std::slice::from_ref(&default), &ours, &[]),
        (
            "the same, with a configured route",
            &[own_range.clone(), named.clone()],
            &ours,
            &["10.96.0.0/16 via 10.32.0.1"],
        ),
        (
            "another network, with a configured route",
            &[own_range, named],
            &foreign,
            &["10.32.0.0/12 via 10.32.0.1", "10.96.0.0/16 via 10.32.0.1"],
        ),
    ];
    for (case, planned, others, expected) in table {
        let routes = additional_routes(planned, Some(range.parse().unwrap()), own.parse().unwrap(), others);
        assert_eq!(texts(&routes), expected, "{case}");
    }
}

#[test]
fn route_with_another_gateway_is_an_error() {
    let settings =
        Settings { routes: Some(vec![route("10.9.0.0/16", Some("10.32.0.9"))]), ..Settings::default() };
    let error = routes(&settings, None, "10.32.0.1".parse().unwrap(), &bridge()).unwrap_err();
    assert_eq!(error.code, ErrorCode::InvalidConfig);
    assert!(error.msg.contains("10.32.0.9") && error.msg.contains("10.9.0.0/16"), "{error}");
}

#[test]
fn other_ipam_plugin_decides_gateway_and_subnet() {
    let lease = given("10.22.0.5", 16, Some("10.22.0.1"));
    let gw = gateway(Some(&lease), &bridge()).unwrap();
    assert_eq!(gw.to_string(), "10.22.0.1");
    let settings = Settings { routes: Some(vec![route("0.0.0.0/0", None)]), ..Settings::default() };
    let planned = routes(&settings, Some(&lease), gw, &bridge()).unwrap();
    assert_eq!(texts(&planned), ["10.22.0.0/16 via 10.22.0.1", "0.0.0.0/0 via 10.22.0.1"]);

    let bare = given("10.22.0.5", 32, None);
    let gw = gateway(Some(&bare), &bridge()).unwrap();
    assert_eq!(gw.to_string(), "10.32.0.1");
    let planned =
        routes(&Settings { routes: Some(vec![]), ..Settings::default() }, Some(&bare), gw, &bridge());
    assert_eq!(planned, Ok(vec![]), "a /32 needs no route for its subnet");
}

#[test]
fn node_without_an_address_is_no_gateway() {
    assert_eq!(gateway(None, &BridgeInfo { address: None, ..bridge() }), None);
}
