//! The gateway of docs/tasks/recipes.md works as printed. `runtimes/proxy_recipe.rs` tests the proxy.

use anyhow::{Context as _, Result, ensure};
use weave_netns::ns::Netns;
use weave_netns::probe;
use weave_netns::site::{Nat, Site};
use weave_netns::{Host, eventually, run_in_lab};

use super::wait_output;

const PAGE: &str = include_str!("../../../../../docs/tasks/recipes.md");

/// Returns a machine in the node's LAN.
fn lan_machine(node: &Host) -> Result<Netns> {
    let machine = node.bare_pod("desk")?;
    node.ns()?.ip(&format!("link add office0 up type veth peer name eth0 netns {}", machine.name()))?;
    node.ns()?.ip("address add 192.168.178.9/26 dev office0")?;
    machine.ip_batch("link set eth0 up\naddress add 192.168.178.50/26 dev eth0\n")?;
    node.ns()?.wait_for_links()?;
    Ok(machine)
}

#[test]
#[ignore = "needs root: make test"]
fn office_reaches_containers_through_a_gateway() {
    run_in_lab(|lab| {
        let [hub] = lab.locked_mesh(["hub"], &["--tcp-port=443"])?;
        let site = Site::new(lab, "shop", Nat::Dropping)?;
        site.node.join(&hub.invite(&[])?, &[])?;
        let desk = lan_machine(&site.node)?;
        let api = hub.pod("api")?;
        for (command, place) in PAGE.lines().filter_map(|line| line.split_once(" # on ")) {
            let command = command.trim();
            let result = match command.strip_prefix("weave ") {
                Some(arguments) if place == "hub" => hub.weave(&Vec::from_iter(arguments.split(' '))),
                Some(_) | None => desk.run(command),
            };
            result.context(command)?;
        }
        let _server = api.serve()?;
        eventually("the desk reaches the container", || probe::reach(&desk, api.service(), "api"))?;

        // Only the admin node may read the settings of others.
        let server = api.service().to_string();
        let via_hub = site.node.try_weave(&["policy", "why", "--via=hub", "203.0.113.7", &server])?;
        ensure!(via_hub.success() && via_hub.stderr.contains("only if hub is a gateway"), "{via_hub:?}");

        // A name can be removed only on its own node.
        site.node.weave(&["expose", "10.47.250.1"])?;
        site.node.weave(&["dns-add", "10.47.250.1", "-h", "printer"])?;
        wait_output(&hub, &["dns-lookup", "printer"], "10.47.250.1")?;
        hub.ensure_fails(&["dns-remove", "10.47.250.1", "-h", "printer"], "run the command on shop")?;
        let absent = hub.try_weave(&["dns-remove", "10.47.250.9", "-h", "scanner"])?;
        ensure!(absent.success() && absent.stderr.contains("there is no such name"), "{absent:?}");

        // An operator who forwards the hub's port 443 takes it from the agent.
        let status = hub.weave(&["status"])?;
        ensure!(!status.contains("a rule of DNAT"), "{status}");
        hub.ns()?.run(&format!(
            "iptables-legacy -t nat -A PREROUTING -d {} -p tcp --dport 443 -j DNAT --to-destination 10.47.250.10",
            hub.address()
        ))?;
        wait_output(&hub, &["status"], "a rule of DNAT takes TCP port 443")
    });
}
