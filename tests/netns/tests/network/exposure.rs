//! A host's own programs are closed to the containers of other nodes until `weave expose`.

use std::net::{IpAddr, SocketAddr};

use anyhow::ensure;
use weave_netns::exits::{LAN, Lan, PLAINTEXT, PRINTER, wait_source};
use weave_netns::probe::{self, PORT, Probe, Server};
use weave_netns::{Family, Pair, eventually, in_both_families, run_in_lab};

use crate::gateway::{node_address, publish, wait_refused};

in_both_families!(containers_of_other_nodes_reach_a_program_only_after_expose);
fn containers_of_other_nodes_reach_a_program_only_after_expose(family: Family) {
    family.run_in_lab(|lab| {
        let pair = Pair::from_hosts(lab.locked_mesh(["hub", "laptop"], &[PLAINTEXT])?.to_vec())?;
        let (hub, laptop, far, near) = (&pair.hosts[0], &pair.hosts[1], &pair.one, &pair.other);
        let (node, program) = (laptop.ns()?, SocketAddr::new(node_address(laptop, family)?, PORT));
        let _server = Server::start_at(&node, "program", program)?;
        let from_far = [Probe::tcp(far.ns(), program), Probe::udp(far.ns(), program)];
        probe::ensure_all_dropped(&from_far)?;

        probe::reach(near.ns(), program, "program")?;
        probe::reach(&*hub.ns()?, program, "program")?;
        probe::reach(&node, far.service(), far.name())?;
        probe::ping(far.ns(), program.ip())?;
        probe::reach(far.ns(), publish(&node, (program.ip(), 30080).into(), near.service())?, near.name())?;

        let (from, to) = (far.ip().to_string(), program.to_string());
        hub.ensure_fails(&["trace", &from, &to], "`weave expose` on")?;
        hub.ensure_fails(&["policy", "why", &from, &to], "until `weave expose`")?;
        hub.weave(&["policy", "why", &near.ip().to_string(), &to])?;
        wait_refused(laptop, far.ip(), "`weave expose`")?;

        laptop.weave(&["expose"])?;
        probe::reach(far.ns(), program, "program")?;
        hub.weave(&["policy", "why", &from, &to])?;
        let status = laptop.weave(&["status"])?;
        ensure!(!status.contains("Refused"), "{status}");

        laptop.weave(&["expose", "--local-only"])?;
        probe::ensure_all_dropped(&from_far)?;
        probe::reach(near.ns(), program, "program").map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn exit_node_is_closed_at_every_address_and_expose_survives_a_reboot() {
    run_in_lab(|lab| {
        let [hub, shop] = lab.locked_mesh(["hub", "shop"], &[])?;
        let (_lan, pod) = (Lan::behind(&shop)?, hub.pod("pod")?);
        let server = Server::start(&*shop.ns()?, "program", PORT)?;
        hub.route(&format!("add {LAN} --via shop"))?;
        wait_source(pod.ns(), PRINTER, Lan::NODE)?;
        let to = |address: IpAddr| Probe::tcp(pod.ns(), (address, PORT).into());
        let (in_lan, in_mesh) = (to(Lan::NODE.into()), to(node_address(&shop, Family::Ipv4)?));

        // An extra address opens only itself.
        let extra = to(shop.weave(&["expose", "10.47.250.1"])?.trim().parse()?);
        eventually("the extra address is open", || extra.reply())?;
        probe::ensure_all_dropped(&[in_lan.clone(), in_mesh.clone()])?;
        shop.weave(&["expose"])?;
        in_lan.reply()?;

        drop(server);
        shop.power_off()?;
        shop.power_on()?;
        shop.resume()?;
        let _server = Server::start(&*shop.ns()?, "program", PORT)?;
        eventually("the node is still exposed", || in_mesh.reply()).map(drop)
    });
}
