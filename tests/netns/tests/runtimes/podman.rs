//! The CNI plugin with podman 4, and the netavark plugin with podman 5.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use weave_netns::cni::NETWORK;
use weave_netns::containerd::image;
use weave_netns::probe::{self, Server};
use weave_netns::{Host, Podman, eventually, run_in_lab};

use crate::dns::Client;
use crate::docker::one_echo;
use crate::second_default_route::start_vpn;

/// An address that the operator chooses.
const CHOSEN: Ipv4Addr = Ipv4Addr::new(10, 33, 4, 5);

#[test]
#[ignore = "needs podman: make test-system"]
fn podman_containers_reach_each_other_and_free_their_addresses() {
    run_in_lab(|lab| {
        let image = image(lab)?;
        let hosts = lab.mesh(&["one", "two"])?;
        hosts.iter().try_for_each(|host| host.setup_cni().map(drop))?;
        let podmans = start(&hosts, |host| Podman::with_cni(host, &image))?;
        use_containers(&hosts, &podmans)
    });
}

#[test]
#[ignore = "needs podman: make test-system"]
fn podman_5_uses_the_same_network_through_netavark() {
    run_in_lab(|lab| {
        let image = image(lab)?;
        let hosts = lab.mesh(&["one", "two"])?;
        hosts.iter().try_for_each(|host| host.setup_cni().map(drop))?;
        let podmans = start(&hosts, |host| Podman::with_netavark(host, &image))?;
        for (option, text) in [
            ("--subnet=10.1.0.0/16", "weave does not support the setting subnets"),
            ("--opt=speed=1", "a network of weave has no option \"speed\""),
        ] {
            let created = podmans[0].run(&["network", "create", "--driver", "weave", option, "refused"]);
            let error = format!("{:#}", created.err().with_context(|| format!("{option} was accepted"))?);
            ensure!(error.contains(text), "{option}: {error}");
        }
        for (host, podman) in hosts.iter().zip(&podmans) {
            let folder = |name: &str, path: &Path| format!("--opt={name}={}", path.display());
            let (run, data) = (folder("runDir", &host.run_dir()), folder("dataDir", &host.data_dir()));
            podman.run(&["network", "create", "--driver", "weave", &run, &data, NETWORK])?;
        }
        use_containers(&hosts, &podmans)?;
        let fixed = podmans[0].container("fixed", &format!("{NETWORK}:mac=02:00:00:00:00:01"), &[]);
        let error = format!("{:#}", fixed.err().context("a fixed MAC address was accepted")?);
        ensure!(error.contains("the fixed MAC address 02:00:00:00:00:01"), "{error}");
        wait_addresses(&hosts[0], &[])
    });
}

fn start(hosts: &[Arc<Host>], start: impl Fn(&Host) -> Result<Podman>) -> Result<Vec<Podman>> {
    hosts.iter().map(|host| start(host)).collect()
}

/// Starts a container on each node, lets them connect, and removes them.
fn use_containers(hosts: &[Arc<Host>], podmans: &[Podman]) -> Result<()> {
    let (one, two) = (&hosts[0], &hosts[1]);
    let links = one.links()?;
    let id = podmans[0].container("left", NETWORK, &["--publish", &format!("8080:{}", probe::PORT)])?;
    podmans[1].container("right", NETWORK, &["--ip", &CHOSEN.to_string()])?;
    let before = podmans[0].address("left")?;
    // Operators do this after another program has deleted the rules of published ports.
    podmans[0].run(&["network", "reload", "left"])?;
    let (left, right) = (podmans[0].address("left")?, podmans[1].address("right")?);
    ensure!((left, right) == (before, CHOSEN), "{left} and {right} instead of {before} and {CHOSEN}");
    wait_addresses(one, &[(&id, left)])?;
    eventually("containers reach each other", || {
        podmans[0].exec("left", &["ping", "-c1", "-W1", &right.to_string()])?;
        podmans[1].exec("right", &["ping", "-c1", "-W1", &left.to_string()])
    })?;
    let row = one.weave(&["ps", "left"])?;
    ensure!(row.starts_with(&id[..12]) && row.contains("left"), "{row}");
    let namespace = podmans[0].ns("left")?;
    let _server = Server::start(&namespace, "left", probe::PORT)?;
    probe::reach(&podmans[1].ns("right")?, (left, probe::PORT).into(), "left")?;
    Client::new(&namespace, one)?.wait("right.weave.local", &[right])?;
    // The network has named the DNS server, and the container has no options for it.
    podmans[0].exec("left", &Vec::from_iter(format!("ping {} right", one_echo()).split(' ')))?;
    let response = eventually("the published port responds", || {
        probe::ask_tcp(&*two.ns()?, (one.address(), 8080).into())
    })?;
    ensure!(response.server == "left", "{response:?}");

    let behind_vpn = podmans[1].ns("right")?;
    start_vpn(&behind_vpn)?;
    probe::reach(&behind_vpn, (left, probe::PORT).into(), "left")?;
    Client::new(&behind_vpn, two)?.wait("left.weave.local", &[left])?;
    drop(behind_vpn);

    // A container without any network of podman.
    podmans[1].container("other", "none", &[])?;
    let other = podmans[1].weave(two, &["attach", "other"])?;
    eventually("the attached container is reached", || {
        podmans[0].exec("left", &["ping", "-c1", "-W1", &other])
    })?;
    ensure!(podmans[1].weave(two, &["detach", "other"])? == other, "another address was detached");

    podmans[0].remove("left")?;
    podmans[1].remove("right")?;
    for host in hosts {
        wait_addresses(host, &[])?;
    }
    ensure!(one.links()? == links, "links are left: {:?}", one.links()?);
    eventually("the flow log names the removed containers", || {
        let flows = one.weave(&["flows", "--from=right", "--to=left"])?;
        ensure!(flows.contains(&format!("TCP {}", probe::PORT)), "{}", one.weave(&["flows"])?);
        Ok(())
    })
}

/// Waits until exactly these containers have addresses, as podman reports them.
fn wait_addresses(host: &Host, expected: &[(&String, Ipv4Addr)]) -> Result<()> {
    let expected: BTreeMap<_, _> =
        expected.iter().map(|(id, address)| ((*id).clone(), address.to_string())).collect();
    eventually("weave and podman report the same addresses", || {
        let allocations = host.allocations()?;
        ensure!(allocations == expected, "weave: {allocations:?}, podman: {expected:?}");
        Ok(())
    })
}
