use weave_sleeve::vnet::{Gso, VnetHeader};

use super::*;
use crate::sleeve::device_writer::is_burst;

#[test]
fn number_of_received_runs_depends_on_their_length() {
    assert_eq!(next_max_runs(64, 64 * 100, false), MAX_RUNS);
    assert_eq!(next_max_runs(64, 64 * 100, true), MAX_RUNS);
    assert_eq!(next_max_runs(4, 4 * 63_000, false), LONG_RUNS);
    assert_eq!(next_max_runs(4, 4 * 63_000, true), 1);
}

#[test]
fn only_gso_packets_of_udp_are_bursts() {
    let frame = |gso| [&VnetHeader { gso, ..VnetHeader::default() }.to_bytes()[..], &[0x45; 60]].concat();
    assert!(is_burst(&frame(Gso::Udp)));
    assert!(![Gso::None, Gso::TcpV4, Gso::TcpV6].into_iter().any(|gso| is_burst(&frame(gso))));
    assert!(!is_burst(&[]));
}
