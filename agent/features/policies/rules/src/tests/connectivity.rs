//! Tests the list of allowed connections. The longer cases follow those of np-guard/netpol-analyzer, except its cases with
//! isolated pods in the host's network: see [`pod_in_the_hosts_network_is_listed_without_restriction`].

use crate::{ClusterState, connectivity};

use super::cluster::{add, pod, pod_mut, restrict, rule};

fn lines(cluster: &ClusterState) -> Vec<String> {
    let found = connectivity(cluster).into_iter();
    found.map(|pair| format!("{} => {} : {}", pair.source, pair.destination, pair.ports)).collect()
}

/// Returns a cluster of two single pods, `x/a` and `y/b`.
fn pair() -> ClusterState {
    let mut cluster = ClusterState::default();
    add(&mut cluster, pod("x", "a", "10.1.0.1"));
    add(&mut cluster, pod("y", "b", "10.2.0.2"));
    cluster.namespaces.insert("x".to_owned(), [("ns".to_owned(), "x".to_owned())].into());
    cluster
}

#[test]
fn ranges_are_divided_only_where_a_policy_divides_them() {
    let mut cluster = pair();
    restrict(
        &mut cluster,
        "{ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0, except: [10.0.0.0/9, 10.128.0.0/9]}}], ports: [{port: 53}]}]}",
    );
    assert_eq!(
        lines(&cluster),
        [
            "0.0.0.0-9.255.255.255[External] => x/a[Pod] : TCP 53",
            "0.0.0.0-9.255.255.255[External] => y/b[Pod] : All Connections",
            "10.0.0.0-10.255.255.255[External] => y/b[Pod] : All Connections",
            "11.0.0.0-255.255.255.255[External] => x/a[Pod] : TCP 53",
            "11.0.0.0-255.255.255.255[External] => y/b[Pod] : All Connections",
            "x/a[Pod] => 0.0.0.0-255.255.255.255[External] : All Connections",
            "x/a[Pod] => y/b[Pod] : All Connections",
            "y/b[Pod] => 0.0.0.0-255.255.255.255[External] : All Connections",
        ]
    );
}

#[test]
fn ports_are_listed_as_ranges_for_each_protocol() {
    let mut cluster = pair();
    let rules = "egress: [{action: Deny, to: [{namespaces: {}}], protocols: [{tcp: {destinationPort: {number: 80}}}, \
                 {udp: {destinationPort: {range: {start: 1, end: 52}}}}, {sctp: {}}, {destinationNamedPort: dns}]}]";
    rule(&mut cluster, "Admin", 1, rules);
    let found = lines(&cluster);
    assert!(found.contains(&"x/a[Pod] => y/b[Pod] : TCP 1-79,81-65535,UDP 54-65535".to_owned()), "{found:?}");
}

#[test]
fn line_of_a_workload_has_the_ports_of_all_its_pods() {
    let mut cluster = pair();
    for (name, number) in [("web-1", 8080), ("web-2", 8081), ("web-3", 9090)] {
        let mut replica = pod("x", name, "10.1.0.9");
        replica.workload = "web[ReplicaSet]".into();
        std::sync::Arc::make_mut(&mut replica.ports)[0].number = number;
        add(&mut cluster, replica);
    }
    restrict(&mut cluster, "{ingress: [{ports: [{port: web}]}]}");
    let found = lines(&cluster);
    assert!(found.contains(&"y/b[Pod] => x/web[ReplicaSet] : TCP 8080-8081,9090".to_owned()), "{found:?}");
    assert!(!found.iter().any(|line| line.starts_with("x/web[ReplicaSet] => x/web")), "{found:?}");
}

/// The pod has the node's address, so its packets look like the node's. Kubernetes lets a network treat it as the node, and
/// ClusterNetworkPolicy requires this. netpol-analyzer applies policies to such a pod as to any other.
#[test]
fn pod_in_the_hosts_network_is_listed_without_restriction() {
    let mut cluster = pair();
    pod_mut(&mut cluster, "x/a").host_network = true;
    restrict(&mut cluster, "{policyTypes: [Ingress, Egress]}");
    rule(&mut cluster, "Admin", 1, "ingress: [{action: Deny, from: [{namespaces: {}}]}]");
    let found = lines(&cluster);
    for pair in ["x/a[Pod] => y/b[Pod]", "y/b[Pod] => x/a[Pod]"] {
        assert!(found.contains(&format!("{pair} : All Connections")), "{found:?}");
    }
}

#[test]
fn pod_without_an_address_matches_only_the_block_of_all_addresses() {
    for (cidr, expected) in [("0.0.0.0/0", 1), ("10.0.0.0/8", 0)] {
        let mut cluster = pair();
        pod_mut(&mut cluster, "y/b").addresses.clear();
        restrict(&mut cluster, &format!("{{ingress: [{{from: [{{ipBlock: {{cidr: {cidr}}}}}]}}]}}"));
        let found = lines(&cluster);
        assert_eq!(
            found.iter().filter(|line| line.starts_with("y/b[Pod] => x/a")).count(),
            expected,
            "{found:?}"
        );
    }
}

#[test]
fn each_family_has_its_own_ranges_and_blocks() {
    let mut cluster = pair();
    for (pod, address) in [("x/a", "fd00::a01:1"), ("y/b", "fd00::a02:2")] {
        let pod = pod_mut(&mut cluster, pod);
        pod.addresses = pod.addresses.iter().copied().chain(address.parse()).collect();
    }
    restrict(&mut cluster, "{ingress: [{from: [{ipBlock: {cidr: 'fd00::/16'}}], ports: [{port: 53}]}]}");
    let found = lines(&cluster);
    assert_eq!(
        found.iter().filter(|line| line.contains("=> x/a")).collect::<Vec<_>>(),
        [
            "fd00::-fd00:ffff:ffff:ffff:ffff:ffff:ffff:ffff[External] => x/a[Pod] : TCP 53",
            "y/b[Pod] => x/a[Pod] : TCP 53"
        ]
    );
    let to_all = "x/a[Pod] => ::-ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff[External] : All Connections";
    assert!(found.contains(&to_all.to_owned()), "{found:?}");
}
