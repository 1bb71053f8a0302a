//! Counts connections in the kernel, for the flow log. `sets` describes the sets, `rules` fills them, and
//! `counter` reads them.
//!
//! A table jumps to [`CHAIN`] with the first packet of each connection. The chain raises the counter of the
//! packet's *key*: source, destination, protocol and destination port. It never decides on a packet.
//!
//! So that a scan cannot fill the set, each *share* may add only a few keys per second. A packet from the
//! overlay belongs to the share of its source. Any other belongs to the share of its destination, because
//! outside hosts can have any number of addresses. Connections without room for their key are the *excess* of
//! their share, which has one counter. The excess of a destination has one per port, because a public server
//! has more clients than keys.
//!
//! The agents' test packets are not counted. Their own node knows them by their sender, and other nodes by
//! [`TEST_TTL`].

mod counter;
mod rules;
mod sets;

pub use self::counter::FlowCounter;
pub use self::rules::{
    CHAIN, TEST_MAC, TEST_TTL, accepts_connection, chains, resembles_test_packet, unlike_test_packet,
    untracked,
};
pub use self::sets::{CROWDED_KEYS, CounterSet, LIFETIME, MAX_SHARES, Packets, set_name, sets};
