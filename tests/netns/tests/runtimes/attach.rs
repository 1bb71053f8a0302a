//! Containers that no runtime attaches (`weave attach`), and the node's own address (`weave expose`).

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use weave_netns::command::{self, ChildGuard};
use weave_netns::containerd::IMAGE;
use weave_netns::lab::OUTSIDE;
use weave_netns::ns::Netns;
use weave_netns::pair::AS_GATEWAY;
use weave_netns::probe::{Probe, Server, ensure_all_dropped, ping, reach};
use weave_netns::{Docker, Host, eventually, run_in_lab};

use crate::docker::one_echo;

/// Runs a command that prints an address.
fn address(host: &Host, arguments: &[&str]) -> Result<Ipv4Addr> {
    host.weave(arguments)?.trim().parse().context("reading an address")
}

fn expect_error(host: &Host, arguments: &[&str], code: i32, text: &str) -> Result<()> {
    let finished = host.try_weave(arguments)?;
    let is_expected = finished.code == Some(code) && finished.stderr.contains(text);
    ensure!(is_expected, "{arguments:?} should end with {code} and {text:?}: {finished:?}");
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn attached_namespaces_reach_each_other_until_they_are_detached_or_end() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let (a, b) = (&hosts[0], &hosts[1]);
        let ended = a.bare_pod("ended")?;
        a.weave(&["attach", "net:default", "10.44.3.7", ended.name()])?;
        drop(ended);

        let named = a.bare_pod("named")?;
        let (name, path) = (&named.name().to_owned(), named.path().display().to_string());
        let near = address(a, &["attach", name])?;
        ping(&named, near).context("the namespace does not reach itself")?;
        ensure!(address(a, &["attach", &path])? == near, "the same namespace got a second address");
        let process = ChildGuard(b.ns()?.start(command::line("unshare --net sleep 1000"))?);
        let pid = process.0.id().to_string();
        // Until `unshare` has created the namespace, the process is in that of the node.
        let far = eventually("the process is attached", || address(b, &["attach", &pid]))?;
        let other = Netns::at(&Path::new("/proc").join(&pid).join("ns/net"), "process")?;
        eventually("the namespaces connect", || ping(&named, far).and_then(|()| ping(&other, near)))?;

        let row = a.weave(&["ps", name])?;
        ensure!(row.contains(&format!("{near}/12 {name}")) && a.weave(&["ps", &path])? == row, "{row}");
        let id = row.split(' ').next().unwrap_or_default();
        a.weave(&["dns-add", id, "-h", "alias"])?;
        b.weave(&["trace", &format!("/proc/{pid}/ns/net"), "alias"])?;

        // The CNI plugin has attached this one.
        let pod = b.pod("pod")?;
        ensure!(address(b, &["attach", pod.container()])? == pod.address(), "the pod got a second address");
        expect_error(b, &["detach", pod.container()], 1, "has not attached")?;
        expect_error(b, &["attach", "10.44.3.9", pod.container()], 1, "from its runtime")?;

        let agent = a.pid()?.to_string();
        expect_error(a, &["attach", &agent], 1, "is the node's own")?;
        expect_error(a, &["attach", "4194305"], 1, "no network namespace, process or container \"4194305\"")?;
        expect_error(a, &["attach", "/run/netns/none"], 1, "cannot open the network namespace")?;
        ensure!(address(a, &["detach", name])? == near, "another address was detached");
        expect_error(a, &["detach", name], 1, "has not attached")?;
        ensure!(!named.has_link("ethwe")?, "the interface is left");
        a.wait_allocations(&BTreeMap::new()).context("a container that ended keeps its address")?;

        // A process keeps the first namespace with this name.
        let first = address(a, &["attach", name])?;
        let _process = ChildGuard(named.start(command::line("sleep 1000"))?);
        drop(named);
        let _named = Netns::create(name)?;
        ensure!(address(a, &["attach", name])? != first, "two namespaces have the same address");
        address(a, &["detach", name])?;
        a.stop_agent()?;
        expect_error(a, &["attach", name], 3, "is it running?")
    });
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn docker_container_is_attached_and_keeps_its_own_network() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let (host, far) = (&hosts[0], hosts[1].pod("far")?);
        let docker = Docker::start(lab, host)?;
        let run = |line: &str| docker.run(line);
        // Docker does this if it starts before the agent.
        run("iptables -P FORWARD DROP")?;
        run(&format!("docker run --detach --name web --security-opt apparmor=unconfined {IMAGE}"))?;

        let weave = format!("{} --run-dir={}", host.agent_program().display(), host.run_dir().display());
        let attach = || Ok::<Ipv4Addr, anyhow::Error>(run(&format!("{weave} attach web"))?.trim().parse()?);
        let web = attach()?;
        eventually("the container is reached", || ping(far.ns(), web))?;
        for address in [&far.address().to_string(), OUTSIDE] {
            run(&format!("docker exec web ping {} {address}", one_echo()))?;
        }
        run(&format!("{weave} attach 10.44.3.9 web"))?;
        run(&format!("{weave} detach {web} web"))?;
        let route = run(&format!("docker exec web busybox ip route get {}", far.address()))?;
        ensure!(route.contains("src 10.44.3.9"), "the second address does not replace the first: {route}");
        run("docker restart --time 0 web")?;
        // The agent may not have noticed yet that the interface with this address is gone.
        run(&format!("{weave} attach 10.44.3.9 web"))?;
        run("docker restart --time 0 web")?;
        let web = attach()?;
        eventually("the restarted container is reached", || ping(far.ns(), web))?;
        run("docker rm --force web")?;
        host.wait_allocations(&BTreeMap::new())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn fixed_address_follows_a_container_to_every_node() {
    const FIXED: &str = "10.44.3.9";
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b", "c"])?;
        let client = hosts[0].pod("client")?;
        let notations = [FIXED, "ip:10.44.3.9/12", "10.44.3.9/12"];
        for ((host, next), notation) in hosts.iter().zip(hosts.iter().cycle().skip(1)).zip(notations) {
            let (server, rival) = (host.bare_pod("server")?, next.bare_pod("rival")?);
            let fixed = address(host, &["attach", notation, server.name()])?;
            ensure!(fixed.to_string() == FIXED, "{fixed}");
            eventually("the address is reached", || ping(client.ns(), fixed))?;
            expect_error(next, &["attach", FIXED, rival.name()], 1, "keeps it, usually for a container")?;
            ensure!(!rival.has_link("ethwe")?, "the refused container has an interface");
            expect_error(host, &["detach", "10.44.3.8", server.name()], 1, "not 10.44.3.8")?;
            address(host, &["detach", notation, server.name()])?;
        }
        let (host, other) = (&hosts[0], hosts[0].bare_pod("other")?);
        for (notation, code, text) in [
            ("192.0.2.1", 1, "it is not in 10.32.0.0/12"),
            (&client.address().to_string(), 1, "has it"),
            ("10.44.3.9/24", 2, "cannot use the subnet 10.44.3.0/24"),
            ("net:10.44.3.0/24", 2, "cannot use the subnet 10.44.3.0/24"),
            ("10.44.3.9/33", 2, "write an address"),
        ] {
            expect_error(host, &["attach", notation, other.name()], code, text)?;
        }
        address(host, &["attach", "net:default", other.name()]).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn container_keeps_its_network_while_addresses_come_and_go() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let (host, web, far) = (&hosts[0], hosts[0].bare_pod("web")?, hosts[1].pod("far")?);
        web.sysctl("net.ipv4.conf.all.rp_filter", "1")?;
        let _server = Server::start(far.ns(), "far", 8000)?;
        let expect_addresses = |addresses: &[&str]| {
            eventually("all addresses are reached, and the oldest is the source", || {
                addresses.iter().try_for_each(|address| ping(far.ns(), address.parse::<Ipv4Addr>()?))?;
                let source = reach(&web, (far.address(), 8000).into(), "far")?.client.ip();
                ensure!(source.to_string() == addresses[0], "{source}");
                ping(&web, OUTSIDE.parse::<Ipv4Addr>()?)
            })
        };
        let [one, two, three] = ["10.33.0.9", "10.44.0.9", "10.44.0.10"];
        expect_error(host, &["attach", one, "192.0.2.1", web.name()], 1, "cannot use 192.0.2.1")?;
        ensure!(!web.has_link("ethwe")?, "the failed command has attached an address");
        for _ in 0..2 {
            let printed = host.weave(&["attach", one, two, one, web.name()])?;
            ensure!(printed == format!("{one} {two}\n"), "{printed}");
        }
        expect_error(host, &["detach", one, three, web.name()], 1, "not 10.44.0.10")?;
        expect_error(host, &["detach", "net:default", web.name()], 1, "name the address")?;
        expect_addresses(&[one, two])?;
        ensure!(host.weave(&["status"])?.contains("Pods: 1\n"), "the container is not counted once");
        host.weave(&["detach", one, web.name()])?;
        host.weave(&["attach", three, web.name()])?;
        expect_addresses(&[two, three])?;
        host.weave(&["detach", web.name()])?;
        ensure!(!web.ip("rule")?.contains("10."), "a routing rule is left");
        host.wait_allocations(&BTreeMap::new())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn extra_address_of_a_node_survives_a_reboot_and_moves() {
    const EXTRA: &str = "10.44.3.9";
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let (a, b, client) = (&hosts[0], &hosts[1], hosts[1].pod("client")?);
        let extra: Ipv4Addr = EXTRA.parse()?;
        let has_address = |host: &Host| Ok::<_, anyhow::Error>(host.ns()?.ip("address")?.contains(EXTRA));
        expect_error(a, &["expose", EXTRA, &client.address().to_string()], 1, "keeps it")?;
        ensure!(!has_address(a)?, "the failed command has added an address");
        for _ in 0..2 {
            ensure!(address(a, &["expose", EXTRA])? == extra && has_address(a)?, "the address is missing");
        }
        expect_error(b, &["expose", EXTRA], 1, "keeps it")?;
        a.power_off()?;
        a.power_on()?;
        a.relaunch()?;
        a.wait_connected(&[b])?;
        let own = address(a, &["hide", "net:default"])?;
        eventually("the extra address is reached", || ping(client.ns(), extra))?;
        for command in ["status", "ps"] {
            ensure!(a.weave(&[command])?.contains(EXTRA), "`weave {command}` does not show the address");
        }
        ensure!(a.weave(&["hide"])? == format!("{own} {EXTRA}\n") && !has_address(a)?, "the address is left");
        expect_error(a, &["hide", EXTRA], 0, "does not have")?;
        address(b, &["expose", "ip:10.44.3.9/12"])?;
        ping(client.ns(), extra)?;
        ensure!(address(b, &["hide", EXTRA])? == extra && !has_address(b)?, "the named address is left");
        ensure!(!b.weave(&["status"])?.contains("hidden"), "the node's own address is closed, too");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn containers_reach_the_node_unless_it_is_hidden() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a", "b"], |options| options.flag(AS_GATEWAY))?;
        let (a, b) = (&hosts[0], &hosts[1]);
        let (near, far) = (a.pod("near")?, b.pod("far")?);
        let node = a.ns()?;
        let exposed = address(a, &["expose"])?;
        eventually("a pod and the node connect", || {
            ping(far.ns(), exposed).and_then(|()| ping(&node, far.address()))
        })?;
        let outside = lab.underlay();
        outside.ip(&format!("route add 10.32.0.0/12 via {}", a.address()))?;
        ping(outside, near.address()).and_then(|()| ping(outside, far.address()))?;

        ensure!(address(a, &["hide"])? == exposed, "another address was hidden");
        expect_error(a, &["hide"], 0, "resolve no names now; `weave expose --local-only`")?;
        ensure_all_dropped(&[&near, &far].map(|pod| Probe::ping(pod.ns(), exposed)))?;
        for pod in [&near, &far] {
            ping(&node, pod.address())?;
        }
        ping(near.ns(), far.address())?;
        let checked = b.weave(&["check"])?;
        ensure!(!checked.contains("drops connections"), "{checked}");

        a.stop_agent()?;
        a.relaunch()?;
        a.wait_ready()?;
        Probe::ping(near.ns(), exposed).ensure_dropped().context("after the restart")?;
        ensure!(a.weave(&["status"])?.contains("hidden from containers"), "the status does not show it");
        address(a, &["expose", "net:default"])?;
        ping(near.ns(), exposed)
    });
}
