//! Tests of the probes themselves: none of them may take a slow reply or its own failure for a dropped packet.

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::probe::{self, Outcome, PORT, Probe, Server};
use weave_netns::wait::{deadline, pause};
use weave_netns::{Host, Lab, run_in_lab};

/// Returns a host without an agent, and its address with the port of servers.
fn server_host(lab: &Lab) -> Result<(Arc<Host>, SocketAddr)> {
    let host = lab.host("server")?;
    let address = (host.address(), PORT).into();
    Ok((host, address))
}

fn filter_input(host: &Host, rule: &str) -> Result<()> {
    let chain = format!("chain input {{ type filter hook input priority 0; {rule}; }}");
    host.ns()?.nft(&format!("table ip test\ndelete table ip test\ntable ip test {{ {chain}; }}")).map(drop)
}

fn ensure_fails<T>(result: Result<T>, text: &str) -> Result<()> {
    let error = format!("{:#}", result.err().with_context(|| format!("no error with {text:?}"))?);
    ensure!(error.contains(text), "{error}");
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn reply_refusal_and_silence_are_told_apart() {
    run_in_lab(|lab| {
        let ((host, address), from) = (server_host(lab)?, lab.underlay());
        let _server = Server::start(&*host.ns()?, "server", PORT)?;
        let probes = [
            Probe::ping(from, address.ip()),
            Probe::tcp(from, address),
            Probe::connect(from, address),
            Probe::udp(from, address),
        ];
        for probe in &probes {
            probe.reply()?;
            ensure_fails(probe.ensure_blocked(), "gets through")?;
        }
        filter_input(&host, "drop")?;
        probe::ensure_all_dropped(&probes)?;
        ensure_fails(probes[0].ensure_refused(), "should be refused")?;
        host.ns()?.sysctl("net.ipv4.icmp_ratelimit", "0")?;
        filter_input(&host, "reject")?;
        for probe in &probes {
            probe.ensure_refused()?;
        }
        ensure_fails(probes[3].ensure_dropped(), "should be dropped")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn probe_that_cannot_be_sent_is_not_blocked() {
    run_in_lab(|lab| {
        let (_host, address) = server_host(lab)?;
        let probe = Probe::ping_with(lab.underlay(), address.ip(), "-I 192.0.2.1");
        ensure_fails(probe.ensure_blocked(), "ping has ended with Some(2)")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn connection_without_a_greeting_is_not_blocked() {
    run_in_lab(|lab| {
        let (host, address) = server_host(lab)?;
        let _listener = host.ns()?.enter(|| TcpListener::bind(address))??;
        let probe = Probe::tcp(lab.underlay(), address);
        ensure_fails(probe.ensure_blocked(), "gets through")?;
        ensure_fails(probe.ensure_counted(|| Ok(0)), "gets through")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn slow_reply_is_awaited() {
    run_in_lab(|lab| {
        let (host, address) = server_host(lab)?;
        let socket = host.ns()?.enter(|| UdpSocket::bind(address))??;
        socket.set_read_timeout(Some(deadline()))?;
        let server = host.ns()?.spawn(move || {
            let (_, client) = socket.recv_from(&mut [0])?;
            pause(Duration::from_secs(2));
            socket.send_to(format!("slow {client}\n").as_bytes(), client)?;
            Ok(socket)
        })?;
        let answer = probe::ask_udp(lab.underlay(), address)?;
        ensure!(answer.server == "slow", "{answer:?}");
        server.join().ok().context("the server has panicked")?.map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn lost_request_fails_although_later_ones_arrive() {
    run_in_lab(|lab| {
        let (host, address) = server_host(lab)?;
        let _server = Server::start(&*host.ns()?, "server", PORT)?;
        for probe in [Probe::ping(lab.underlay(), address.ip()), Probe::udp(lab.underlay(), address)] {
            filter_input(&host, "numgen inc mod 1000 == 0 drop")?;
            ensure_fails(probe.reply(), "is lost")?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn blocked_probe_without_a_control_fails_the_test() {
    run_in_lab(|lab| {
        let ((host, address), from) = (server_host(lab)?, lab.underlay());
        filter_input(&host, "meta l4proto udp drop")?;
        let probe = Probe::udp(from, address);
        probe.ensure_dropped()?;
        ensure_fails(lab.ensure_probes_controlled(), "never got through")?;

        let closed_port = Probe::tcp(from, address);
        ensure!(matches!(closed_port.send()?, Outcome::Refused(_)), "a server listens");
        ensure_fails(probe.clone().with_control(closed_port).ensure_dropped(), "the control")?;
        probe.with_control(Probe::ping(from, address.ip())).ensure_dropped()
    });
}
