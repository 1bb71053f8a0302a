//! Pods that choose their MAC address work, and the status names pods that the guard cuts off.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use weave_netns::cni::{self, Call, INTERFACE};
use weave_netns::ns::format_mac;
use weave_netns::probe::{self, Probe};
use weave_netns::wait::within;
use weave_netns::{Host, Lab, Pod, eventually, run_in_lab};

const CHOSEN_MAC: &str = "02:00:00:00:00:11";

/// Attaches a pod, and lets the plugin `tuning` give it [`CHOSEN_MAC`].
fn tuned_pod(lab: &Lab, host: &Host, name: &str) -> Result<Pod> {
    let pod = host.pod(name)?;
    let conf = json!({
        "cniVersion": "1.0.0", "name": cni::NETWORK, "type": "tuning", "prevResult": pod.result(),
        "mac": CHOSEN_MAC, "dataDir": host.folder().join("tuning"),
    });
    Call::new(&lab.settings().plugins.join("tuning"), "ADD", pod.ns(), &conf).succeed(&*host.ns()?)?;
    Ok(pod)
}

/// Waits until the node sends the pod's packets to `mac`.
fn wait_for_mac(host: &Host, pod: &Pod, mac: &str) -> Result<()> {
    eventually("the node knows the pod's MAC address", || {
        let entry = host.ns()?.ip(&format!("neigh show dev {}", pod.host_interface()?))?;
        ensure!(entry.contains(mac), "{entry}");
        Ok(())
    })
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn tuned_pod_works_and_survives_a_restart_of_the_agent() {
    run_in_lab(|lab| {
        let hosts: Vec<Arc<Host>> = lab.mesh(&["a", "b"])?;
        let (host, far) = (&hosts[0], hosts[1].pod("far")?);
        let pod = tuned_pod(lab, host, "tuned")?;
        pod.call(host, "CHECK")?;
        // The pod has not sent a packet of its own yet.
        wait_for_mac(host, &pod, CHOSEN_MAC)?;
        let _servers = [pod.serve()?, far.serve()?];
        eventually("the pod is reached", || probe::reach(far.ns(), pod.service(), "tuned"))?;
        probe::reach(pod.ns(), far.service(), "far")?;

        // Without the recorded announcement, only the node's neighbour and forwarding entry have the address.
        host.kill_agent()?;
        host.ns()?.nft("flush ruleset")?;
        pod.ns().ip(&format!("link set {INTERFACE} arp off"))?;
        host.relaunch()?;
        host.wait_ready()?;
        let guard = host.ns()?.run("nft list set bridge weave pods")?;
        ensure!(guard.contains(CHOSEN_MAC), "{guard}");
        pod.ns().ip(&format!("link set {INTERFACE} arp on"))?;
        pod.call(host, "CHECK")?;
        eventually("the pod is reached again", || probe::reach(far.ns(), pod.service(), "tuned"))?;

        pod.call(host, "DEL")?;
        let left = host.ns()?.run("nft list set bridge weave pods")? + &host.ns()?.ip("neigh show")?;
        ensure!(!left.contains(CHOSEN_MAC), "{left}");
        wait_for_mac(host, &tuned_pod(lab, host, "next")?, CHOSEN_MAC)
    });
}

/// KubeVirt moves the pod's IP address to a machine behind a bridge, and gives the pod's interface another MAC address.
#[test]
#[ignore = "needs root: make test"]
fn timed_machine_behind_a_bridge_works_with_either_mac_address() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let (other, gateway) = (host.pod("other")?, host.status(&[])?["node"]["address"].clone());
        let (gateway, _server) = (gateway.as_str().unwrap_or_default(), other.serve()?);
        for (name, chosen) in [("same", None), ("own", Some(CHOSEN_MAC))] {
            let (pod, machine) = (host.pod(name)?, host.bare_pod(&format!("{name}vm"))?);
            let mac = chosen.map_or(format_mac(pod.mac()?), str::to_owned);
            pod.ns().ip_batch(&format!(
                "address flush dev {INTERFACE}\nlink set {INTERFACE} address 02:00:00:00:00:99\n\
                 link add inner up type bridge\nlink set {INTERFACE} master inner\n\
                 link add tap up master inner type veth peer name nic address {mac} netns {}\n",
                machine.name()
            ))?;
            machine.ip_batch(&format!(
                "link set nic up\naddress add {}/32 dev nic\nroute add default via {gateway} dev nic onlink\n",
                pod.address()
            ))?;
            // The agent does not wait for its periodic pass, which comes every 30 s.
            within(Duration::from_secs(15), "the machine connects", || {
                let outcome = Probe::ping(&machine, other.address()).send()?;
                ensure!(outcome.is_reply(), "{outcome:?}");
                Ok(())
            })?;
            probe::reach(&machine, other.service(), "other")?;
            probe::ping(other.ns(), pod.address())?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn pods_with_a_taken_mac_or_another_address_are_named() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let (first, router) = (tuned_pod(lab, &host, "first")?, host.pod("router")?);
        wait_for_mac(&host, &first, CHOSEN_MAC)?;
        let (second, _server) = (tuned_pod(lab, &host, "second")?, first.serve()?);
        router.ns().ip(&format!("address add 192.0.2.1/32 dev {INTERFACE}"))?;
        let forged = Probe::ping_with(router.ns(), first.address(), "-I 192.0.2.1");
        let is_named = |pod: &Pod, cause: &str| {
            let status = host.status(&[])?;
            let mut problems = status["problems"].as_array().into_iter().flatten();
            let problem = problems.find(|problem| problem["summary"].to_string().contains(cause));
            let label = format!("lab/{} at {}", pod.name(), pod.address());
            ensure!(problem.is_some_and(|problem| problem["detail"] == label), "{}", status["problems"]);
            Ok(())
        };
        eventually("the status names both pods", || {
            // Neither gets a reply, so that the drops go on.
            Probe::ping(second.ns(), first.address()).send()?;
            forged.send()?;
            is_named(&second, "MAC address").and_then(|()| is_named(&router, "source address"))
        })?;
        ensure!(host.try_weave(&["status"])?.stdout.contains("lab/router at"), "the summary names no pod");
        let ping_from = |pod| Probe::ping(Pod::ns(pod), router.address());
        ping_from(&second).with_control(ping_from(&first)).ensure_blocked()?;
        probe::reach(router.ns(), first.service(), "first").map(drop)
    });
}
