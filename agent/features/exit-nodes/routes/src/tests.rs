//! Tests the rules for lists of routes, the choice of a route, and the form in the signed settings.

use weave_proto::peer::members::{Member, MemberList, SeenStamps, Stamp, Stamped};
use weave_proto::routes::{ExitNode, Route, SETTING};
use weave_proto::{Cidr, Nickname, PeerKey, PeerName};

use crate::{MAX_ROUTES, RouteError, RouteList, stored};

fn name(number: u8) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, number])
}

/// Parses `TO VIA [FROM [EXCEPT]]`, with commas in the lists and `-` for an empty one. All exits are peer 1.
fn route(text: &str) -> Route {
    let words = Vec::from_iter(text.split(' '));
    let items = |index: usize| {
        words.get(index).into_iter().flat_map(|list| list.split(',')).filter(|item| *item != "-")
    };
    Route {
        to: words[0].parse().unwrap(),
        via: items(1).map(|node| ExitNode { node: node.to_owned(), peer: Some(name(1)) }).collect(),
        from: items(2).map(str::to_owned).collect(),
        except: items(3).map(|network| network.parse().unwrap()).collect(),
    }
}

fn list(routes: &[&str]) -> Result<RouteList, RouteError> {
    RouteList::new(routes.iter().map(|text| route(text)).collect())
}

#[test]
fn longest_prefix_wins_and_exceptions_fall_through() {
    let routes = list(&[
        "default hub billing 192.168.1.0/24",
        "192.168.0.0/16 depot - 192.168.0.0/22",
        "192.168.7.0/24 shop",
    ])
    .unwrap();
    for (namespace, address, exit) in [
        ("billing", "192.168.7.50", Some("shop")),
        ("blog", "192.168.8.1", Some("depot")),
        ("billing", "192.168.2.1", Some("hub")),
        ("billing", "2001:db8::1", Some("hub")),
        ("billing", "192.168.1.1", None),
        ("blog", "203.0.113.1", None),
        ("billing", "169.254.67.83", None),
        ("billing", "fe80::1", None),
        ("billing", "224.0.0.251", None),
    ] {
        let found = routes.route_for(namespace, address.parse().unwrap());
        assert_eq!(found.map(|route| route.via[0].node.as_str()), exit, "{namespace} to {address}");
    }
}

#[test]
fn invalid_and_ambiguous_routes_are_explained() {
    for (routes, reason) in [
        (&["0.0.0.0/0 hub"][..], "write default"),
        (&["169.254.0.0/24 hub"], "link-local"),
        (&["default -"], "needs an exit node"),
        (&["default a,a"], "twice"),
        (&["default a,b,c,d,e"], "at most 4 exit nodes"),
        (&["default hub Billing"], "not the name of a namespace"),
        (&["192.168.7.0/24 hub - 192.168.8.0/25"], "must be a part"),
        (&["192.168.7.0/24 hub - 192.168.7.0/24"], "must be a part"),
        (&["default a", "default b"], "both apply to all containers"),
        (&["default a", "default b shop"], "both apply to the namespace shop"),
        (&["default a blog,shop", "default b shop"], "both apply to the namespace shop"),
    ] {
        let error = list(routes).unwrap_err().to_string();
        assert!(error.contains(reason), "{routes:?}: {error}");
    }
    assert!(list(&["192.168.7.0/24 a blog", "192.168.7.0/24 b shop"]).is_ok());
    assert_eq!(list(&["10.0.0.0/8 hub"]).unwrap().check_pod_cidrs([Cidr::DEFAULT_POD_CIDR]), Ok(()));
    for network in ["10.32.0.0/12 hub", "10.33.0.0/24 hub"] {
        let error = list(&[network]).unwrap().check_pod_cidrs([Cidr::DEFAULT_POD_CIDR]);
        assert!(matches!(error, Err(RouteError::PodCidr { .. })), "{network}");
    }
}

#[test]
fn adding_replaces_and_removing_narrows() {
    let routes = list(&["default a blog,shop"]).unwrap();
    let default = routes[0].to;
    assert_eq!(routes.with(route("default b shop,blog")), list(&["default b blog,shop"]));
    assert_eq!(routes.without(default, &["shop".to_owned()]), list(&["default a blog"]));
    assert_eq!(routes.without(default, &["other".to_owned()]).as_ref(), Ok(&routes));
    assert!(matches!(routes.without(default, &[]), Err(RouteError::ForSome { .. })));

    let for_all = list(&["default a"]).unwrap();
    assert_eq!(for_all.without(default, &["shop".to_owned()]), Err(RouteError::ForAll(default)));
    assert_eq!(for_all.without(default, &[]), list(&[]));
}

fn member(number: u8, key: u8) -> Member {
    Member {
        stamp: Stamp::default(),
        generation: 0,
        name: name(number),
        key: PeerKey([key; 32]),
        nickname: Nickname::lossy("hub"),
        admitted_at: 0,
        invitation: None,
        predecessor: None,
        has_admin_key: false,
    }
}

/// Returns a list whose only member is the exit node of these routes.
fn mesh(routes: &RouteList) -> MemberList {
    let mut mesh = MemberList {
        admin_key: PeerKey([0; 32]),
        seen: SeenStamps::default(),
        admin_node: Stamped { stamp: Stamp::default(), value: name(9) },
        locked: Stamped::default(),
        members: vec![member(1, 1)],
        invitations: Vec::new(),
        ended: Vec::new(),
        revoked: Vec::new(),
        settings: Stamped::default(),
        policies: Stamped::default(),
    };
    let value = stored::write(routes, &mesh).unwrap();
    mesh.settings.value.insert(SETTING.to_owned(), value);
    mesh
}

#[test]
fn exit_node_is_bound_to_its_key() {
    let routes = list(&["default hub billing 192.168.1.0/24"]).unwrap();
    let mut mesh = mesh(&routes);
    assert_eq!(stored::read(&mesh).unwrap(), routes);

    let successor = Member { predecessor: Some(name(1)), ..member(3, 3) };
    // A namesake, another key with the same peer name, and the same node with a new key.
    for (present, peer) in [(member(2, 2), None), (member(1, 2), None), (successor, Some(name(3)))] {
        mesh.members = vec![present];
        assert_eq!(stored::read(&mesh).unwrap()[0].via, [ExitNode { node: "hub".to_owned(), peer }]);
    }
}

#[test]
fn field_of_a_later_version_is_an_error() {
    let mut mesh = mesh(&list(&["default hub"]).unwrap());
    let value = mesh.settings.value.get_mut(SETTING).unwrap();
    *value = value.replace(r#""to":"#, r#""ports":[443],"to":"#);
    assert!(stored::read(&mesh).unwrap_err().to_string().contains("upgrade it"));
}

#[test]
fn most_routes_fit_into_the_settings() {
    let many = |count| {
        (0..count).map(|number| route(&format!("192.168.{number}.0/24 a,b,c,d billing,shop"))).collect()
    };
    assert!(mesh(&RouteList::new(many(MAX_ROUTES)).unwrap()).has_valid_settings());
    assert_eq!(RouteList::new(many(MAX_ROUTES + 1)), Err(RouteError::TooManyRoutes));
}
