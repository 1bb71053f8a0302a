//! Measures how much each pod sends, so that the status can name the pods that use the node's bandwidth.
//!
//! The kernel counts the bytes at each pod's port anyway, also those that the eBPF fast path forwards. The
//! counters do not tell packets to other nodes from those to pods of this node.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_proto::Names;

use super::proc_net;

/// Slower pods are left out, so that the status of a quiet node does not change.
const MIN_BITS_PER_SECOND: u64 = 1_000_000;
/// The most pods that are listed.
const MAX_PORTS: usize = 3;

/// The counters of the last measurement.
#[derive(Debug, Default)]
pub struct SendRates {
    measured_at: Option<Instant>,
    /// The bytes that each port has received from its pod.
    bytes: BTreeMap<String, u64>,
}

impl SendRates {
    /// Returns the ports of the pods that have sent the most since the last call, each with its bits per
    /// second. Empty at the first call, and if the counters cannot be read.
    pub fn measure(&mut self, names: &Names, now: Instant) -> BTreeMap<String, u64> {
        let Some(devices) = proc_net::read_or_log("dev") else { return BTreeMap::new() };
        self.update(names, &devices, now)
    }

    fn update(&mut self, names: &Names, devices: &str, now: Instant) -> BTreeMap<String, u64> {
        let before = std::mem::take(&mut self.bytes);
        for (name, received) in devices.lines().filter_map(received_bytes) {
            if name.starts_with(names.port_prefix) {
                self.bytes.insert(name.to_owned(), received);
            }
        }
        let Some(since) = self.measured_at.replace(now) else { return BTreeMap::new() };

        let mut rates = Vec::new();
        for (port, bytes) in &self.bytes {
            // A new port has counted from zero. A replaced port has restarted its counter, so its rate is too
            // low for this one interval.
            let sent = bytes.saturating_sub(before.get(port).copied().unwrap_or(0));
            if let Some(rate) = bits_per_second(sent, now - since)
                && rate >= MIN_BITS_PER_SECOND
            {
                rates.push((port.clone(), rate));
            }
        }
        rates.sort_by_key(|&(_, rate)| Reverse(rate));
        rates.into_iter().take(MAX_PORTS).collect()
    }
}

/// Reads a line of /proc/net/dev: the name of a device, and the bytes that it has received.
fn received_bytes(line: &str) -> Option<(&str, u64)> {
    let (name, counters) = line.trim_start().split_once(':')?;
    let received = counters.split_whitespace().next()?.parse().ok()?;
    Some((name, received))
}

/// Returns `None` if less than a millisecond has elapsed.
fn bits_per_second(bytes: u64, elapsed: Duration) -> Option<u64> {
    const MILLIS_PER_SECOND: u128 = 1000;
    let bits = u128::from(bytes) * u128::from(u8::BITS);
    let rate = (bits * MILLIS_PER_SECOND).checked_div(elapsed.as_millis())?;
    u64::try_from(rate).ok()
}

#[cfg(test)]
mod tests {
    use weave_proto::names::USUAL;

    use super::*;

    #[test]
    fn fastest_ports_since_the_last_measurement_are_listed() {
        let (mut rates, start) = (SendRates::default(), Instant::now());
        let mut update = |seconds, megabytes: &[u64]| {
            let lines =
                megabytes.iter().enumerate().map(|(port, it)| format!(" vethwe{port}: {it}000000 7 0\n"));
            let devices =
                format!("face |bytes\n  eth0: {seconds}000000000 7 0\n{}", String::from_iter(lines));
            let found = rates.update(&USUAL, &devices, start + Duration::from_secs(seconds));
            Vec::from_iter(found.iter().map(|(port, rate)| format!("{port} {}", rate / 1_000_000))).join(", ")
        };
        assert_eq!(update(0, &[900, 0, 0]), "");
        assert_eq!(update(10, &[910, 50, 20, 30]), "vethwe1 40, vethwe2 16, vethwe3 24");
        // The second port was replaced, so its counter has restarted.
        assert_eq!(update(20, &[920, 1, 21, 30]), "vethwe0 8");
    }
}
