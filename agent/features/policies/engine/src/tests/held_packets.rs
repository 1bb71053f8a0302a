//! Tests that the agent's probes of other firewalls do not drop the first packets of a container while they wait, and
//! that the agent tells their temporary tables from saved copies.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::Duration;

use weave_lab::wait::deadline;
use weave_reporting::notes::Notes;

use crate::PacketHold;
use weave_node::firewall::arrival_probe::ArrivalProbe;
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

#[test]
#[ignore = "needs root: make test"]
fn temporary_tables_stay_while_in_use_but_not_from_a_saved_ruleset() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    apply(&node, spec(1));
    let tables = || host.run("nft list tables");
    let has_both = |tables: String| tables.contains("weave_hold") && tables.contains("weave_check");

    let mut saved = String::new();
    let hold = hold_packet_during(&host, || {
        let _check = host.inside(|| ArrivalProbe::start([10, 33, 0, 9].into(), None)).unwrap();
        saved = host.run("nft list table inet weave_hold") + &host.run("nft list table inet weave_check");
        host.run("nft add table inet weave_doctor");
        until("the table of no process is gone", tables, |tables| !tables.contains("weave_doctor"));
        assert!(has_both(tables()) && host.run("nft list table inet weave_check").contains("drop"));
    });
    drop(hold);
    let is_clean = |tables: &str| !tables.contains("weave_hold") && !tables.contains("weave_check");
    until("the tables have ended", tables, |tables| is_clean(tables));

    host.shell(&format!("nft -f - <<'end'\n{saved}\nend"));
    until("the saved tables are gone", tables, |tables| is_clean(tables));
}
