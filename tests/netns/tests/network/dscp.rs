//! The underlay sees the DSCP of the pods' packets.

use std::net::UdpSocket;

use anyhow::{Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::host::UPLINK;
use weave_netns::{Pair, PathKind, eventually, run_in_lab};

/// A port without a server.
const PORT: u16 = 9999;
/// TOS bytes (EF, default, AF11 with ECT(0)), each with a payload length by which its tunnel packets are recognised.
const CLASSES: [(u8, usize); 3] = [(0xb8, 1000), (0, 800), (0x2a, 600)];

#[test]
#[ignore = "needs root: make test"]
fn fastdp_copies_dscp_also_on_an_older_device() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Fastdp)?;
        ensure_copied(&pair, PathKind::Fastdp)?;
        let (host, ns) = (&pair.hosts[0], pair.hosts[0].ns()?);
        let device = || ns.ip("-oneline link show weave-vx");
        let before = device()?;
        host.stop_agent()?;
        ns.ip("link set weave-vx type vxlan tos 0")?;
        host.relaunch()?;
        ensure_copied(&pair, PathKind::Fastdp)?;
        let after = device()?;
        ensure!(before.split(':').next() == after.split(':').next(), "{before} was replaced by {after}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn sleeve_copies_dscp() {
    run_in_lab(|lab| ensure_copied(&Pair::new(lab, PathKind::Sleeve)?, PathKind::Sleeve));
}

#[test]
#[ignore = "needs root: make test"]
fn relay_keeps_dscp() {
    run_in_lab(|lab| ensure_copied(&Pair::new(lab, PathKind::Relay)?, PathKind::Relay));
}

/// Sends datagrams of alternating classes until each class arrives at the second node in the outer header.
fn ensure_copied(pair: &Pair, kind: PathKind) -> Result<()> {
    let (ns, port) = (pair.hosts[1].ns()?, kind.port());
    let capture = |&(tos, len): &(u8, usize)| {
        let (min, max) = (len + 60, len + 150);
        let filter =
            format!("udp dst port {port} and ip[2:2] >= {min} and ip[2:2] <= {max} and ip[1] == {tos}");
        Capture::inbound(&ns, UPLINK, &filter)
    };
    let captures = CLASSES.iter().map(capture).collect::<Result<Vec<_>>>()?;
    let socket = pair.one.ns().enter(|| UdpSocket::bind("0.0.0.0:0"))??;
    eventually("each class arrives in the outer header", || {
        for (tos, len) in CLASSES {
            rustix::net::sockopt::set_ip_tos(&socket, tos)?;
            socket.send_to(&vec![0; len], (pair.other.address(), PORT))?;
        }
        for (capture, (tos, _)) in captures.iter().zip(CLASSES) {
            ensure!(!capture.lines().is_empty(), "no tunnel packet has the TOS {tos:#x}");
        }
        Ok(())
    })
}
