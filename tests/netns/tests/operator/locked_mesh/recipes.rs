//! The commands of docs/tasks/recipes.md work as printed.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use weave_netns::lab::OUTSIDE;
use weave_netns::ns::Netns;
use weave_netns::probe::{self, Answer, Server};
use weave_netns::site::{Nat, Site};
use weave_netns::{Host, eventually, run_in_lab};

use super::wait_output;

const PAGE: &str = include_str!("../../../../../docs/tasks/recipes.md");

fn wait_answer(from: &Netns, server: &str, name: &str) -> Result<Answer> {
    let address: SocketAddr = server.parse()?;
    let answer = eventually(&format!("{name} answers at {server}"), || probe::ask_tcp(from, address))?;
    ensure!(answer.server == name, "{} answers at {server}", answer.server);
    Ok(answer)
}

/// Returns a machine in the node's LAN. It is both the desk and the printer.
fn lan_machine(node: &Host) -> Result<Netns> {
    let machine = node.bare_pod("desk")?;
    node.ns()?.ip(&format!("link add office0 up type veth peer name eth0 netns {}", machine.name()))?;
    node.ns()?.ip("address add 192.168.178.9/26 dev office0")?;
    machine.ip_batch("link set eth0 up\naddress add 192.168.178.50/26 dev eth0\n")?;
    Ok(machine)
}

#[test]
#[ignore = "needs root: make test"]
fn recipes_connect_the_mesh_to_other_networks() {
    run_in_lab(|lab| {
        let [hub] = lab.locked_mesh(["hub"], &["--tcp-port=443"])?;
        let site = Site::new(lab, "shop", Nat::Dropping)?;
        site.node.join(&hub.invite(&[])?, &[])?;
        let desk = lan_machine(&site.node)?;
        let web = site.node.bare_pod("web")?;
        let api = hub.pod("api")?;
        for (command, place) in PAGE.lines().filter_map(|line| line.split_once(" # on ")) {
            let command = command.trim().replace(" web", &format!(" {}", web.path().display()));
            let node = if place == "hub" { &hub } else { &site.node };
            let result = match command.strip_prefix("weave ") {
                Some(arguments) => node.weave(&Vec::from_iter(arguments.split(' '))),
                None if place == "desk" => desk.run(&command),
                None => node.ns()?.run(&command),
            };
            result.context(command)?;
        }

        let _servers = [
            Server::start(&web, "web", 80)?,
            api.serve()?,
            Server::start(&desk, "printer", 9100)?,
            Server::start_at(lab.underlay(), "partner", format!("{OUTSIDE}:443").parse()?)?,
        ];
        wait_answer(lab.underlay(), &format!("{}:8080", hub.address()), "web")?;
        wait_answer(&desk, &api.service().to_string(), "api")?;
        wait_output(&hub, &["dns-lookup", "printer"], "10.47.250.1")?;
        wait_answer(api.ns(), "10.47.250.1:9100", "printer")?;
        let seen = wait_answer(&web, "10.47.250.2:443", "partner")?.client;
        ensure!(seen.ip() == hub.address(), "the partner sees {seen}");

        let status = hub.weave(&["status"])?;
        ensure!(!status.contains("a rule of DNAT"), "{status}");
        // Only the admin node may read the settings of others.
        let via_hub =
            site.node.try_weave(&["policy", "why", "--via=hub", "203.0.113.7", "10.47.250.1:9100"])?;
        ensure!(via_hub.success() && via_hub.stderr.contains("only if hub is a gateway"), "{via_hub:?}");

        // These are the two obvious mistakes next to the recipes.
        hub.ensure_fails(&["dns-remove", "10.47.250.1", "-h", "printer"], "run the command on shop")?;
        let absent = hub.try_weave(&["dns-remove", "10.47.250.9", "-h", "scanner"])?;
        ensure!(absent.success() && absent.stderr.contains("there is no such name"), "{absent:?}");
        hub.ns()?.run(&format!(
            "iptables-legacy -t nat -A PREROUTING -d {} -p tcp --dport 443 -j DNAT --to-destination 10.47.250.10",
            hub.address()
        ))?;
        wait_output(&hub, &["status"], "a rule of DNAT takes TCP port 443")
    });
}
