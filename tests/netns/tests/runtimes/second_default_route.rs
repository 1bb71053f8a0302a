//! A pod gets a further network whose default route takes precedence, as in the quickstart of Multus, or runs a VPN client.

use anyhow::{Result, ensure};
use weave_netns::cni::{self, Call};
use weave_netns::ns::Netns;
use weave_netns::{Family, Lab, Pair, PathKind, Pod, in_both_families, run_in_lab};

use crate::dns::Client;

/// Connects the pod to another network, whose gateway answers, and prefers that network's default routes.
fn add_network(lab: &Lab, pod: &Pod) -> Result<()> {
    lab.underlay().ip_batch(&format!(
        "link add other0 type veth peer name net1 netns {}\nlink set other0 up\n\
         addr add 192.168.22.1/24 dev other0\naddr add 2001:db8:22::1/64 dev other0 nodad\n",
        pod.ns().name()
    ))?;
    let commands = "link set net1 up\n\
         addr add 192.168.22.2/24 dev net1\naddr add 2001:db8:22::2/64 dev net1 nodad\n\
         route prepend default via 192.168.22.1\nroute add ::/0 via 2001:db8:22::1 metric 1\n";
    pod.ns().ip_batch(commands)?;
    lab.underlay().wait_for_links()
}

/// Sends a container's traffic into a tunnel with the routing rules of wg-quick, which override only default routes.
pub(crate) fn start_vpn(container: &Netns) -> Result<()> {
    container.ip_batch(
        "tuntap add wg0 mode tun\naddr add 10.66.0.2/32 dev wg0\nlink set wg0 up\nroute add default dev wg0 table 51820\n\
         rule add not fwmark 51820 table 51820\nrule add table main suppress_prefixlength 0\n",
    )?;
    let route = container.ip("route get 203.0.113.1")?;
    ensure!(route.contains("dev wg0"), "the tunnel is not preferred: {route}");
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn container_with_a_vpn_resolves_and_reaches_others() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Fastdp)?;
        let host = &pair.hosts[0];
        start_vpn(pair.one.ns())?;
        pair.ensure_reachable()?;
        Client::new(pair.one.ns(), host)?.wait("other.weave.local", &[pair.other.address()])?;

        // CHECK demands only the routes that the result of ADD lists.
        pair.one.ns().ip("route del 169.254.67.83")?;
        pair.one.call(host, "CHECK").map(drop)
    });
}

/// Returns the pod CIDR in the family of the pod's tests.
const fn pod_cidr(pod: &Pod) -> &'static str {
    if pod.ip().is_ipv6() { "fd00:6::a20:0/108" } else { "10.32.0.0/12" }
}

in_both_families!(pod_still_reaches_other_pods);
fn pod_still_reaches_other_pods(family: Family) {
    family.run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Fastdp)?;
        add_network(lab, &pair.one)?;
        let outside = if pair.one.ip().is_ipv6() { "2001:db8:99::1" } else { "203.0.113.1" };
        let route = pair.one.ns().ip(&format!("route get {outside}"))?;
        ensure!(route.contains("dev net1"), "the other default route is not preferred: {route}");

        pair.ensure_reachable()?;
        pair.one.call(&pair.hosts[0], "CHECK").map(drop)
    });
}

in_both_families!(check_accepts_a_pod_without_the_pod_cidr_route);
fn check_accepts_a_pod_without_the_pod_cidr_route(family: Family) {
    family.run_in_lab(|lab| {
        let host = lab.single_node()?;
        let pod = host.pod("old")?;
        // CHECK demands only the routes that the result of ADD lists.
        pod.ns().ip(&format!("route del {}", pod_cidr(&pod)))?;
        let mut conf = cni::weave_conf("1.0.0", &host);
        conf["prevResult"] = pod.result().clone();
        if let Some(routes) = conf["prevResult"]["routes"].as_array_mut() {
            routes.retain(|route| route["dst"] != pod_cidr(&pod));
        }
        Call::new(host.shim_program(), "CHECK", pod.ns(), &conf).succeed(&*host.ns()?).map(drop)
    });
}

in_both_families!(trace_fails_if_the_pod_routes_elsewhere);
fn trace_fails_if_the_pod_routes_elsewhere(family: Family) {
    family.run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Fastdp)?;
        add_network(lab, &pair.one)?;
        let service = pair.other.service();
        let ensure_traced = |is_routed_by_weave: bool| -> Result<()> {
            for to in [service.to_string(), format!("{service}/udp"), service.ip().to_string()] {
                let traced = pair.hosts[1].try_weave(&["trace", "lab/one", &to])?;
                let blames_route = traced.stdout.contains("at the step \"route\"");
                ensure!(traced.success() == is_routed_by_weave, "{to}: {}", traced.output());
                ensure!(blames_route != is_routed_by_weave, "{to}: {}", traced.output());
            }
            Ok(())
        };
        ensure_traced(true)?;

        // A pod that drops unexpected packets and pings reveals nothing about its routes.
        pair.one
            .ns()
            .nft("table inet closed { chain input { type filter hook input priority 0; policy drop; }; }")?;
        ensure_traced(true)?;
        pair.one.ns().nft("delete table inet closed")?;

        pair.one.ns().ip(&format!("route del {}", pod_cidr(&pair.one)))?;
        ensure_traced(false)
    });
}
