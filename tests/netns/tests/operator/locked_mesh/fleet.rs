//! The operator runs a fleet from its hub. Two nodes are behind NAT, and one is behind a proxy.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use rustix::process::Signal;
use weave_netns::probe::{self, Probe, Server, ensure_all_dropped};
use weave_netns::proxy::{Proxy, TCP_PORT};
use weave_netns::site::{Nat, Site};
use weave_netns::{AgentOptions, Host, HostOptions, Lab, eventually, run_in_lab};

use super::{
    Node, change_without, ensure_cannot_join, ensure_lasted, wait_members, wait_no_problems, wait_owners,
    wait_refused_at,
};
use crate::datagrams::Delivery;

/// Allows UDP, and the TCP port of the pods' servers.
const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: one-tcp-port, namespace: lab}
spec:
  podSelector: {}
  ingress: [{ports: [{protocol: TCP, port: 7000}, {protocol: UDP}]}]
";
const CLOSED_PORT: u16 = 7001;
const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);
const REMAINING: [&str; 3] = ["hub", "plant", "home"];

#[test]
#[ignore = "needs root: make test"]
fn one_node_invites_configures_and_revokes_a_fleet() {
    run_in_lab(|lab| {
        let (hub, plant, proxy) = (lab.host("hub")?, lab.host("plant")?, Proxy::start(lab)?);
        Proxy::confine(lab, &plant)?;
        // The home's router forwards its ports. So only the home's agent keeps the revoked shop out.
        let (home_site, shop_site) =
            (Site::new(lab, "home", Nat::OneToOne)?, Site::new(lab, "shop", Nat::Dropping)?);
        hub.found_locked(&[&format!("--tcp-port={TCP_PORT}")])?;
        plant.join(&hub.invite(&[])?, &[&format!("--https-proxy={}", proxy.url())])?;
        home_site.node.join(&hub.invite(&[])?, &[])?;
        let invitation = hub.invite(&[])?;
        shop_site.node.join(&invitation, &[])?;

        let (hub, plant) = (Node::new(&hub)?, Node::new(&plant)?);
        let (home, shop) = (Node::new(&home_site.node)?, Node::new(&shop_site.node)?);
        let lasting = [plant.connect(&hub)?, hub.connect(&plant)?];
        let between_sites = [home.connect(&plant)?, shop.connect(&home)?];
        let circle = [(&hub, &plant), (&plant, &home), (&home, &shop), (&shop, &hub)];
        apply_policy(&hub.host, &circle)?;
        switch_multicast_on(&hub.host, &circle)?;
        between_sites.into_iter().try_for_each(ensure_lasted)?;

        [&hub, &plant, &home].into_iter().try_for_each(|node| shop.wait_reaches(node))?;
        home.host.power_off()?;
        let printed = change_without(&hub.host, &home.host, &["revoke", "--yes", "--no-wait", "shop"])?;
        ensure!(printed.split("Not yet").nth(1).is_some_and(|rest| rest.contains("home")), "{printed}");
        eventually("the shop is cut off", || shop.ensure_cut_off_from(&[&hub, &plant]))?;

        // The home must meet the hub first. Otherwise the shop may learn of its removal there, and replace its key.
        shop.host.signal(Signal::STOP)?;
        home_site.power_on()?;
        home.host.resume()?;
        wait_members(&home.host, &REMAINING)?;
        shop.host.signal(Signal::CONT)?;
        let home = Node::new(&home.host)?;
        home.wait_reaches(&plant)?;
        let _server = Server::start(home.pod.ns(), "closed", CLOSED_PORT)?;
        let open_port = Probe::tcp(hub.pod.ns(), home.pod.service());
        eventually("the allowed port is open", || open_port.reply())?;
        closed_port(&hub, &home).with_control(open_port).ensure_dropped()?;
        wait_refused_at(&shop.host, home_site.public_address())?;
        shop.ensure_cut_off_from(&[&home])?;
        [&hub, &plant, &home].into_iter().try_for_each(|node| wait_no_problems(&node.host))?;

        shop.host.kill_agent()?;
        ensure_copies_are_refused(
            lab,
            &shop.host,
            &invitation,
            [hub.host.address(), home_site.public_address()],
        )?;
        for node in [&hub, &plant, &home] {
            wait_members(&node.host, &REMAINING)?;
            wait_owners(&node.host, &REMAINING)?;
        }
        lasting.into_iter().try_for_each(ensure_lasted)
    });
}

fn closed_port<'a>(from: &'a Node, to: &Node) -> Probe<'a> {
    Probe::tcp(from.pod.ns(), (to.pod.address(), CLOSED_PORT).into())
}

fn apply_policy(admin: &Host, pairs: &[(&Node, &Node)]) -> Result<()> {
    let mut servers = Vec::new();
    for (from, to) in pairs {
        servers.push(Server::start(to.pod.ns(), "closed", CLOSED_PORT)?);
        eventually("the port is open without a policy", || closed_port(from, to).reply())?;
    }
    let folder = admin.folder().join("policies");
    std::fs::create_dir(&folder)?;
    std::fs::write(folder.join("port.yaml"), POLICY)?;
    let printed = admin.weave(&["policy", "apply", "--yes", &folder.display().to_string()])?;
    ensure!(printed.contains("All 4 nodes have applied"), "{printed}");
    ensure_all_dropped(&Vec::from_iter(pairs.iter().map(|(from, to)| closed_port(from, to))))?;
    for (from, to) in pairs {
        eventually("the allowed port is open", || probe::ask_tcp(from.pod.ns(), to.pod.service()))?;
    }
    Ok(())
}

fn switch_multicast_on(admin: &Host, pairs: &[(&Node, &Node)]) -> Result<()> {
    let printed = admin.weave(&["set", "multicast=true"])?;
    ensure!(printed.contains("All 4 nodes have applied"), "{printed}");
    for (from, to) in pairs {
        let delivery = Delivery::open(from.pod.ns(), to.pod.ns(), GROUP.into())?;
        delivery.receiver.join_multicast_v4(&GROUP, &Ipv4Addr::UNSPECIFIED)?;
        delivery.wait()?;
    }
    Ok(())
}

/// Starts copies of a revoked node's disk. With its machine ID, a copy keeps its key. With another one, it makes a new key.
fn ensure_copies_are_refused(
    lab: &Lab,
    revoked: &Host,
    invitation: &str,
    members: [Ipv4Addr; 2],
) -> Result<()> {
    let twin = lab.host_with(HostOptions::new("twin").machine_id(&revoked.label()))?;
    twin.clone_disk(revoked)?;
    twin.launch(&AgentOptions::secured())?;
    members.into_iter().try_for_each(|address| wait_refused_at(&twin, address))?;
    twin.wait_not_ready("revoked")?;

    let renamed = lab.host("renamed")?;
    renamed.clone_disk(revoked)?;
    ensure_cannot_join(&renamed, invitation, "has already been used")
}
