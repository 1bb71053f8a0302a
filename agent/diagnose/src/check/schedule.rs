//! Spreads the tests of a check over time. A *check* is one run of `weave check`, and has one *test* for each
//! peer.
//!
//! All agents test at the same time. Each begins with the peer that follows it in the order of names, so at
//! any moment they test different peers.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;

use weave_proto::PeerName;

/// Time between the starts of two tests. A test of a healthy path sends about a hundred small pings, forty large
/// ones, and 32 KiB of data in each direction.
pub(super) const INTERVAL: Duration = Duration::from_millis(50);

/// The longest time until a peer has opened a port.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// The longest time to connect to a peer's test port. The exchange of data then has the same time again.
pub(super) const CONNECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest time for all replies to packets of one size.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest time for the second series of pings, which follows all tests.
pub(super) const SECOND_SERIES_TIMEOUT: Duration = Duration::from_secs(4);

/// The longest test of one peer: open the port, connect, and exchange the data. The pings run meanwhile, and
/// take less time.
const TEST_TIMEOUT: Duration = PROBE_TIMEOUT.saturating_add(CONNECTION_TIMEOUT.saturating_mul(2));

/// Returns the peers except `own`, in the order in which this peer tests them.
fn order(own: PeerName, peers: &BTreeSet<PeerName>) -> impl Iterator<Item = PeerName> {
    let after = peers.range((Bound::Excluded(own), Bound::Unbounded));
    after.chain(peers.range(..own)).copied()
}

/// Returns the peers that `own` tests, and when each test begins. If `only` is not empty, `own` or the tested
/// peer must be in it.
///
/// Skipped tests keep their time slots. Otherwise all agents would test a node of `only` at once, and it
/// would refuse most of their queries.
pub(super) fn start_delays(
    own: PeerName,
    peers: &BTreeSet<PeerName>,
    only: &BTreeSet<PeerName>,
) -> impl Iterator<Item = (PeerName, Duration)> {
    let tests_all = only.is_empty() || only.contains(&own);
    order(own, peers).zip((0..).map(delay)).filter(move |(peer, _)| tests_all || only.contains(peer))
}

/// Returns when the test with this number begins.
pub fn delay(number: usize) -> Duration {
    INTERVAL.saturating_mul(u32::try_from(number).unwrap_or(u32::MAX))
}

/// Returns the longest time that an agent needs to test this number of peers.
pub fn longest_check(peers: usize) -> Duration {
    delay(peers) + TEST_TIMEOUT + SECOND_SERIES_TIMEOUT
}
