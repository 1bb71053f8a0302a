//! Hosts as operators configure them: routed networks, routing rules, and many pods.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use weave_netns::probe::{self, PORT, Server};
use weave_netns::wait::{until, within};
use weave_netns::{eventually, run_in_lab};

#[test]
#[ignore = "needs root: make test"]
fn only_listed_networks_see_the_address_of_a_pod() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a"], |options| options.flag("--no-masquerade=198.51.100.0/24"))?;
        let (pod, router) = (hosts[0].pod("client")?, lab.host("router")?);
        let (node, outside) = (hosts[0].address(), router.ns()?);
        outside.ip(&format!("route add {} via {node}", pod.address()))?;
        for (address, expected) in
            [(Ipv4Addr::new(198, 51, 100, 1), pod.address()), (Ipv4Addr::new(192, 0, 2, 1), node)]
        {
            outside.ip(&format!("address add {address} dev lo"))?;
            hosts[0].ns()?.ip(&format!("route add {address} via {}", router.address()))?;
            let server = SocketAddr::from((address, PORT));
            let _server = Server::start_at(&outside, "outside", server)?;
            for ask in [probe::ask_tcp, probe::ask_udp] {
                let seen = eventually("the server answers", || ask(pod.ns(), server))?.client;
                ensure!(seen.ip() == expected, "{address} sees {seen}");
            }
        }
        // Without a range of ports, one flow in eleven gets a lower port.
        let server = SocketAddr::from((router.address(), PORT));
        let _server = Server::start_at(&outside, "outside", server)?;
        for _ in 0..100 {
            let seen = eventually("the server answers", || probe::ask_udp(pod.ns(), server))?.client;
            ensure!(seen.port() > 6785, "masqueraded as {seen}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn pod_reaches_an_encrypting_node_in_a_network_without_masquerading() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a", "b"], |options| {
            options
                .secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u")
                .flags(&["--encrypt", "--no-masquerade=0.0.0.0/0"])
        })?;
        let (pod, server) = (hosts[0].pod("client")?, SocketAddr::from((hosts[1].address(), PORT)));
        let _server = Server::start_at(&*hosts[1].ns()?, "node", server)?;
        let seen = eventually("the node answers", || probe::ask_tcp(pod.ns(), server))?.client;
        ensure!(seen.ip() == hosts[0].address(), "the node sees {seen}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_routing_rules_of_other_programs_do_not_divert_pods() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a"])?;
        let (one, other, node) = (hosts[0].pod("one")?, hosts[0].pod("other")?, hosts[0].ns()?);
        node.ip("route add default via 172.30.0.254 table 52")?;
        let by_source = format!("add pref 5270 from {} lookup 52", hosts[0].address());
        // The rule without a priority lands before the agent's.
        for change in [by_source.as_str(), "add lookup 52", "del protocol 87"] {
            node.ip(&format!("rule {change}"))?;
            // The agent does not wait for its periodic pass, which comes every 30 s.
            within(Duration::from_secs(15), "the agent's only rule follows the local one", || {
                let rules = node.ip("rule")?;
                let second = rules.lines().nth(1).context("no rules")?;
                ensure!(second.contains("proto 87") && rules.matches("proto 87").count() == 1, "{rules}");
                probe::ping(one.ns(), other.address())?;
                probe::ping(one.ns(), hosts[0].address())
            })?;
        }
        hosts[0].stop_agent()?;
        hosts[0].reset()?;
        let rules = node.ip("rule")?;
        ensure!(!rules.contains("proto 87") && rules.matches("lookup 52").count() == 2, "{rules}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn reconnects_of_a_vpn_keep_the_order_of_its_rules() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a"])?;
        let node = hosts[0].ns()?;
        let wait_priority = |priority: u32| {
            let own = || {
                Ok(Vec::from_iter(
                    node.ip("rule")?.lines().filter(|it| it.contains("proto 87")).map(str::to_owned),
                ))
            };
            let has_moved = |rules: &Vec<String>| matches!(&rules[..], [rule] if rule.starts_with(&format!("{priority}:")));
            until("the agent's rule has moved", own, has_moved).map(drop)
        };
        // As wg-quick does, the VPN names no priority. Its second rule must come first.
        let change_vpn = |verb| {
            node.ip_batch(&format!(
                "rule {verb} not fwmark 51820 table 51820\nrule {verb} table main suppress_prefixlength 0\n"
            ))
        };
        for (of_host, with_vpn) in [(30, 26), (3, 2)] {
            node.ip(&format!("rule add pref {of_host} from 192.0.2.9 lookup 100"))?;
            for _ in 0..2 {
                wait_priority(of_host - 1)?;
                change_vpn("add")?;
                wait_priority(with_vpn)?;
                let rules = node.ip("rule")?;
                ensure!(rules.find("suppress_prefixlength") < rules.find("lookup 51820"), "{rules}");
                change_vpn("del")?;
            }
        }
        Ok(())
    });
}

/// Runs alone: removing the ports blocks changes of links in all namespaces for seconds.
#[test]
#[ignore = "needs root: make test"]
fn timed_add_and_status_name_a_full_bridge() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a"])?;
        let ports: Vec<_> =
            (0..1023).map(|n| format!("link add p{n} group 1 master weave type veth peer q{n}\n")).collect();
        hosts[0].ns()?.ip_batch(&ports.concat())?;
        let error = hosts[0].pod("surplus").err().context("the pod was attached")?;
        ensure!(format!("{error:#}").contains("1023 ports"), "{error:#}");
        // The agent notices ports of other programs only in its periodic pass. A new rule starts a pass now.
        hosts[0].ns()?.ip("rule add pref 40000 lookup 52")?;
        eventually("the status names the limit", || {
            let problems = hosts[0].status(&[])?["problems"].to_string();
            ensure!(problems.contains("1023 ports"), "{problems}");
            Ok(())
        })?;
        // The kernel would otherwise remove the ports in the background, while the next test runs.
        hosts[0].ns()?.ip("link delete group 1").map(drop)
    });
}
