//! Each way to attach a container gives it both addresses.

use serde_json::json;
use weave_netns::cni::{self, Call};
use weave_netns::command;

use super::*;

#[test]
#[ignore = "needs root: make test"]
fn add_answers_with_both_addresses_in_each_version() {
    run_in_lab(|lab| {
        let host = &mesh(lab, &["a"])?[0];
        let (node, server) = (host.ns()?, host.pod("server")?);
        for version in ["0.2.0", "0.4.0", "1.1.0"] {
            let (pod, conf) = (host.bare_pod(&format!("v{version}"))?, cni::weave_conf(version, host));
            let result = Call::new(host.shim_program(), "ADD", &pod, &conf).succeed(&node)?;
            let address = json!(format!("{}/128", twin(cni::first_address(&result)?)));
            let routes = [RANGE, "::/0"].map(|dst| json!({ "dst": dst, "gw": "fe80::1" }));
            let is_right = if version == "0.2.0" {
                result["ip6"] == json!({ "ip": address, "gateway": "fe80::1", "routes": routes })
            } else {
                result["ips"][1]["address"] == address
                    && result["routes"].as_array().is_some_and(|all| all.ends_with(&routes))
            };
            ensure!(is_right, "{result}");
            // The first packet passes: the address is not tentative.
            probe::ping(&pod, server.ipv6_service()?.ip())?;
        }

        server.call(host, "CHECK")?;
        server.ns().ip("-6 route del default")?;
        let error = server.call(host, "CHECK").err().context("CHECK misses the lost route")?;
        ensure!(error.to_string().contains("::/0"), "{error}");

        let disabled = host.bare_pod("disabled")?;
        disabled.sysctl("net.ipv6.conf.all.disable_ipv6", "1")?;
        let disabled = Pod::attach(host, disabled, "disabled")?;
        ensure!(disabled.addresses().len() == 1, "{}", disabled.result());
        disabled.call(host, "CHECK").map(drop)
    });
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn attach_netavark_and_the_ipam_plugin_give_both_addresses() {
    run_in_lab(|lab| {
        let host = &mesh(lab, &["a"])?[0];
        let (node, client) = (host.ns()?, host.pod("client")?);

        let attached = host.bare_pod("attached")?;
        host.weave(&["attach", "10.44.0.1", "10.44.0.2", attached.name()])?;
        for address in ["fd00:6::a2c:1", "fd00:6::a2c:2"] {
            probe::ping(client.ns(), address.parse::<Ipv6Addr>()?)?;
        }
        host.weave(&["detach", "10.44.0.1", attached.name()])?;
        probe::ping(&attached, client.ipv6_service()?.ip())?;
        host.weave(&["detach", attached.name()])?;
        ensure!(!attached.ip("-6 rule")?.contains("fd00"), "a routing rule is left");

        // `podman network reload` requests both addresses of the last setup.
        let container = host.bare_pod("podman")?;
        let input = json!({
            "container_id": "podman",
            "network": { "name": "weave", "options": { "runDir": host.run_dir(), "dataDir": host.data_dir() } },
            "network_options": { "interface_name": "eth0", "static_ips": ["10.44.0.3", "fd00:6::a2c:3"] },
        });
        let setup = command::words(host.shim_program(), ["setup", &container.path().display().to_string()]);
        let result: serde_json::Value = serde_json::from_str(&node.succeed(setup, &input.to_string())?)?;
        let subnet = &result["interfaces"]["eth0"]["subnets"][1];
        ensure!(*subnet == json!({ "ipnet": "fd00:6::a2c:3/128", "gateway": "fe80::1" }), "{result}");

        host.setup_cni()?;
        let mut conf = cni::weave_conf("1.0.0", host);
        conf["type"] = json!("bridge");
        conf["ipam"] = json!({ "type": "weave-ipam", "runDir": host.run_dir(), "dataDir": host.data_dir() });
        let other = host.bare_pod("other")?;
        let result =
            Call::new(&host.cni_bin_dir().join("weave-ipam"), "ADD", &other, &conf).succeed(&node)?;
        ensure!(
            result["ips"][1]["address"] == format!("{}/108", twin(cni::first_address(&result)?)),
            "{result}"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn pod_with_another_mac_address_finds_its_ipv6_gateway() {
    run_in_lab(|lab| {
        let host = &mesh(lab, &["a"])?[0];
        let (pod, server) = (host.pod("pod")?, host.pod("server")?);
        let _server = server.serve_ipv6()?;
        pod.ns().ip("link set eth0 address 02:00:00:00:06:06")?;
        wait_reach(&pod, &server)?;
        ensure!(!pod.ns().ip("-6 neigh")?.contains("PERMANENT"), "the pod needed no neighbour discovery");
        pod.call(host, "CHECK").map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn fixed_ipv6_address_needs_the_prefix_of_the_node() {
    run_in_lab(|lab| {
        let host = &mesh(lab, &["a"])?[0];
        let (node, pod, conf) = (host.ns()?, host.bare_pod("pod")?, cni::weave_conf("1.0.0", host));
        let add = |addresses: &str| {
            let mut call = Call::new(host.shim_program(), "ADD", &pod, &conf);
            call.args = Some(format!("IP={addresses}"));
            call.succeed(&node)
        };
        for wrong in ["10.44.0.3,fd00:7::a2c:3", "fd00:7::a2c:3"] {
            let error = add(wrong).err().with_context(|| format!("{wrong} is accepted"))?.to_string();
            ensure!(error.contains(&format!("fd00:7::a2c:3: the IPv6 range of pods is {RANGE}")), "{error}");
        }
        pod.sysctl("net.ipv6.conf.default.disable_ipv6", "1")?;
        let error = add("fd00:6::a2c:3").err().context("ADD has succeeded without the address")?.to_string();
        ensure!(error.contains("the container can have no IPv6"), "{error}");
        pod.sysctl("net.ipv6.conf.default.disable_ipv6", "0")?;
        let result = add("fd00:6::a2c:3")?;
        ensure!(result["ips"][1]["address"] == "fd00:6::a2c:3/128", "{result}");
        Ok(())
    });
}
