//! Estimates whether the kernel's memory for IPv6 fragments is full.

use std::collections::VecDeque;
use std::io;
use std::time::{Duration, Instant};

use super::{Shortage, parse_number};
use crate::net::proc_net;

/// How long the kernel keeps the fragments of an incomplete IPv6 packet, by default.
const REASSEMBLY_TIMEOUT: Duration = Duration::from_secs(60);
/// So many incomplete IPv6 packets can fill the kernel's default of 4 MiB. One of 64 KiB occupies about 100
/// KiB.
const MIN_INCOMPLETE_PACKETS: u64 = 40;

/// Counts the IPv6 packets whose reassembly has timed out recently. The kernel shows neither the memory that
/// connection tracking uses for IPv6 fragments, nor the fragments that it drops for lack of memory.
#[derive(Debug, Default)]
pub struct ReassemblyTimeouts {
    /// The kernel's counter at each check, the oldest first.
    readings: VecDeque<(Instant, u64)>,
}

impl ReassemblyTimeouts {
    /// Reads the kernel's counter. Returns a shortage if the incomplete packets of the last minute could fill
    /// the memory.
    pub fn check(&mut self, now: Instant) -> Option<Shortage> {
        let count = match read_counter() {
            Ok(count) => count?,
            Err(error) => {
                tracing::debug!(%error, "cannot read the timeouts of IPv6 reassembly");
                return None;
            }
        };

        let recent = self.add(count, now);
        if recent >= MIN_INCOMPLETE_PACKETS { Some(Shortage::Ipv6Fragments) } else { None }
    }

    /// Stores a reading. Returns by how much the counter has risen within [`REASSEMBLY_TIMEOUT`].
    fn add(&mut self, count: u64, now: Instant) -> u64 {
        self.readings.push_back((now, count));
        // Keep the newest of the expired readings, as the baseline.
        while self.readings.get(1).is_some_and(|&(at, _)| at + REASSEMBLY_TIMEOUT <= now) {
            self.readings.pop_front();
        }
        self.readings.front().map_or(0, |&(_, earlier)| count.saturating_sub(earlier))
    }
}

/// Returns how many reassemblies have timed out so far. `None` if the kernel has no IPv6.
fn read_counter() -> io::Result<Option<u64>> {
    let Some(statistics) = proc_net::read("snmp6")? else { return Ok(None) };
    let count = statistics.lines().find_map(|line| line.strip_prefix("Ip6ReasmTimeout"));
    count.map(parse_number).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_count_for_one_minute() {
        let mut timeouts = ReassemblyTimeouts::default();
        let start = Instant::now();
        let readings = [(0, 500), (30, 520), (60, 550), (90, 550), (120, 550)];
        let recent =
            readings.map(|(seconds, count)| timeouts.add(count, start + Duration::from_secs(seconds)));
        assert_eq!(recent, [0, 20, 50, 30, 0]);
    }
}
