//! Tests that the agent's probes of other firewalls do not drop the first packets of a container while they wait.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::Duration;

use weave_lab::wait::deadline;
use weave_reporting::notes::Notes;

use crate::PacketHold;
use weave_node::net::lab::*;

/// Stands for the container. Packets on the loopback device pass the same hook as those from the bridge.
const HELD_ADDRESS: &str = "127.0.0.2";

/// Holds a packet during `change`, and asserts that it arrives afterwards. Returns the hold, which is idle then.
#[track_caller]
fn hold_packet_during(host: &Host, change: impl FnOnce()) -> PacketHold {
    host.run("ip link set lo up");
    let (hold, notes) = (PacketHold::default(), Notes::default());
    let socket = host.inside(|| {
        hold.set(&BTreeSet::from([ip(HELD_ADDRESS)]), Duration::ZERO, &notes).unwrap();
        UdpSocket::bind((HELD_ADDRESS, 0)).unwrap()
    });
    socket.send_to(b"first", socket.local_addr().unwrap()).unwrap();
    socket.set_nonblocking(true).unwrap();
    assert!(socket.recv(&mut [0; 8]).is_err(), "the packet was not held");

    change();

    hold.set(&BTreeSet::new(), Duration::ZERO, &notes).unwrap();
    socket.set_nonblocking(false).unwrap();
    socket.set_read_timeout(Some(deadline())).unwrap();
    socket.recv(&mut [0; 8]).expect("the held packet was lost");
    hold
}

#[test]
#[ignore = "needs root: make test"]
fn held_packet_survives_the_probes_of_another_firewall() {
    let _lab = lab();
    let host = Host::new();
    host.run("iptables-nft -P FORWARD DROP");
    let node = host.node();
    apply(&node, spec(1));

    let _hold = hold_packet_during(&host, || {
        // Two probes follow: before and after the repair.
        host.run("iptables-nft -F FORWARD");
        let rules = || host.run("iptables-nft -S FORWARD");
        until("the accept rules are back", rules, |rules| rules.contains("weave-forward-accept"));
        // The reconciler answers only after its probes.
        block_on(node.pods()).unwrap();
        assert_eq!(node.health().foreign_firewall.concat(), "");
    });
    let tables = || host.run("nft list tables");
    until("the probe's table is gone", tables, |tables| !tables.contains("weave_probe"));
}
