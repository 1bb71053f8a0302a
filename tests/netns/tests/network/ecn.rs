//! Pods see the congestion marks that routers between the nodes set on tunnel packets (RFC 6040).

use std::collections::BTreeSet;
use std::net::UdpSocket;

use anyhow::{Context as _, Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::cni::INTERFACE;
use weave_netns::host::UPLINK;
use weave_netns::{Lab, Pair, PathKind, eventually, run_in_lab};

/// A port without a server.
const PORT: u16 = 9999;
/// The payload length of the test's datagrams.
const LENGTH: usize = 1000;
/// The lengths of tunnel packets with these datagrams. No probe has such a length.
const TUNNEL_LENGTHS: [usize; 2] = [1060, 1150];

/// The codepoints of RFC 3168: the last two bits of IPv4's second byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ecn {
    NotEct = 0,
    Ect1 = 1,
    Ect0 = 2,
    Ce = 3,
}

#[test]
#[ignore = "needs root: make test"]
fn congestion_marks_pass_fastdp() {
    run_in_lab(|lab| check_marks(lab, PathKind::Fastdp));
}

#[test]
#[ignore = "needs root: make test"]
fn congestion_marks_pass_sleeve() {
    run_in_lab(|lab| check_marks(lab, PathKind::Sleeve));
}

#[test]
#[ignore = "needs root: make test"]
fn congestion_marks_from_both_sides_of_a_relay_pass() {
    run_in_lab(|lab| check_marks(lab, PathKind::Relay));
}

fn check_marks(lab: &Lab, kind: PathKind) -> Result<()> {
    let pair = Pair::new(lab, kind)?;
    let check = |sent, outer, inner| ensure_arrives(&pair, kind, sent, Some(outer), inner);
    for mark in [Ecn::NotEct, Ecn::Ect1, Ecn::Ect0] {
        check(mark, mark, Some(mark))?;
    }
    // The router marks the packets of the first node, and then those of the relay.
    let [first, last] = [&pair.hosts[0], pair.next_hop()].map(|host| host.address());
    for from in BTreeSet::from([first, if kind == PathKind::Relay { last } else { first }]) {
        add_congestion(lab, &format!("ip saddr {from}"), kind)?;
        check(Ecn::Ect0, Ecn::Ce, Some(Ecn::Ce))?;
        check(Ecn::Ect1, Ecn::Ce, Some(Ecn::Ce))?;
        // A sender without ECN can notice congestion only by the loss of packets.
        check(Ecn::NotEct, Ecn::Ce, None)?;
    }
    Ok(())
}

/// A QUIC connection uses the marks of its packets itself (docs/adr/0007). The pods' marks are inside its datagrams.
#[test]
#[ignore = "needs root: make test"]
fn pod_marks_pass_quic_whatever_routers_mark() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Quic)?;
        let all = [Ecn::NotEct, Ecn::Ect1, Ecn::Ect0];
        for mark in all {
            ensure_arrives(&pair, PathKind::Quic, mark, None, Some(mark))?;
        }
        add_congestion(lab, "ip saddr != 0.0.0.0", PathKind::Quic)?;
        for mark in all {
            ensure_arrives(&pair, PathKind::Quic, mark, Some(Ecn::Ce), Some(mark))?;
        }
        Ok(())
    });
}

/// Marks tunnel packets that match the expression `from` and contain the test's datagrams.
fn add_congestion(lab: &Lab, from: &str, kind: PathKind) -> Result<()> {
    let ([min, max], port) = (TUNNEL_LENGTHS, kind.port());
    lab.add_rules("congestion", &format!("{from} udp dport {port} ip length {min}-{max} ip ecn set ce"))
}

/// Sends datagrams marked `sent` until one arrives at the second node marked `outer` and in its pod marked `inner`.
/// With `outer: None`, any mark is accepted. With `inner: None`, no datagram may arrive in the pod.
fn ensure_arrives(
    pair: &Pair,
    kind: PathKind,
    sent: Ecn,
    outer: Option<Ecn>,
    inner: Option<Ecn>,
) -> Result<()> {
    let ([min, max], port, to) = (TUNNEL_LENGTHS, kind.port(), &pair.other);
    let marked = |mark: Ecn| format!(" and ip[1] & 3 == {}", mark as u8);
    let outer_filter = format!(
        "udp dst port {port} and ip[2:2] >= {min} and ip[2:2] <= {max}{}",
        outer.map(marked).unwrap_or_default()
    );
    let inbound = |filter: String| Capture::inbound(to.ns(), INTERFACE, &filter);
    let wire = Capture::inbound(&*pair.hosts[1].ns()?, UPLINK, &outer_filter)?;
    let pod = inbound(format!("udp port {PORT}"))?;
    let expected = inner.map(|mark| inbound(format!("udp port {PORT}{}", marked(mark)))).transpose()?;
    let send = || {
        pair.one.ns().enter(|| -> Result<()> {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            rustix::net::sockopt::set_ip_tos(&socket, sent as u8)?;
            socket.send_to(&[0; LENGTH], (to.address(), PORT)).map(drop).context("sending")
        })?
    };
    eventually(&format!("{sent:?} arrives as {outer:?} outside and {inner:?} inside"), || {
        send()?;
        ensure!(!wire.lines().is_empty(), "no such packet on the uplink; the pod received {:?}", pod.lines());
        let has_arrived = expected.as_ref().is_none_or(|expected| !expected.lines().is_empty());
        ensure!(has_arrived, "the pod received only {:?}", pod.lines());
        Ok(())
    })?;
    let received = pod.finish()?;
    ensure!(inner.is_some() || received.is_empty(), "the pod received {received:?}");
    Ok(())
}
