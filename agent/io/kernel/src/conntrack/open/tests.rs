use proptest::collection::vec;
use proptest::prelude::*;
use weave_lab::damage::{Edit, damaged};

use super::*;
use crate::conntrack::samples::entry;

const TIMEOUTS: Timeouts = Timeouts { tcp: 432_000, udp: 30, assured_udp: 120 };

proptest! {
    #[test]
    fn tcp_is_open_only_if_established_and_assured(entry in entry()) {
        let is_assured = entry.status & IPS_ASSURED != 0;
        let is_open = entry.tcp.is_none_or(|(state, _)| state == TCP_CONNTRACK_ESTABLISHED && is_assured);
        let found = read(&entry.to_bytes(), &TIMEOUTS).map(|open| (open.original, open.replies, open.is_assured));
        prop_assert_eq!(found, is_open.then_some((entry.original, entry.replies, is_assured)));
    }

    #[test]
    fn damaged_entry_is_never_idle_beyond_its_timeout(
        first in entry(),
        second in entry(),
        edits in vec(any::<Edit>(), 0..3),
    ) {
        let bytes = damaged(&first.to_bytes(), &second.to_bytes(), &edits);
        if let Some(idle) = read(&bytes, &TIMEOUTS).and_then(|open| open.idle) {
            let timeout = if Tcp::read(&bytes).is_some() { TIMEOUTS.tcp } else { TIMEOUTS.assured_udp };
            prop_assert!(idle < Duration::from_secs(timeout.into()));
        }
    }
}
