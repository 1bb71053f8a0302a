//! Measures how much each pod sends, so that the status can name the pods that use the node's bandwidth.
//!
//! The kernel counts the bytes at each pod's port anyway, also those that the flow cache forwards. The counters do not tell
//! packets to other nodes from those to pods of this node.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Instant;

use weave_proto::Names;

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
    /// Returns the ports of the pods that have sent the most since the last call, each with its bits per second.
    pub fn measure(&mut self, names: &Names, now: Instant) -> BTreeMap<String, u64> {
        // Unlike a request by netlink, this file does not wait for the kernel's lock for devices.
        let Ok(devices) = std::fs::read("/proc/thread-self/net/dev") else { return BTreeMap::new() };
        self.update(names, &String::from_utf8_lossy(&devices), now)
    }

    fn update(&mut self, names: &Names, devices: &str, now: Instant) -> BTreeMap<String, u64> {
        let of_port = |line: &str| {
            let (name, counters) = line.trim_start().split_once(':')?;
            let received = counters.split_whitespace().next()?.parse().ok()?;
            name.starts_with(names.port_prefix).then(|| (name.to_owned(), received))
        };
        let before = std::mem::replace(&mut self.bytes, devices.lines().filter_map(of_port).collect());
        let Some(since) = self.measured_at.replace(now) else { return BTreeMap::new() };
        let rate = |(port, bytes): (&String, &u64)| {
            let sent = bytes.saturating_sub(before.get(port).copied().unwrap_or(0));
            let rate =
                u64::try_from((u128::from(sent) * 8000).checked_div((now - since).as_millis())?).ok()?;
            (rate >= MIN_BITS_PER_SECOND).then(|| (port.clone(), rate))
        };
        let mut rates: Vec<_> = self.bytes.iter().filter_map(rate).collect();
        rates.sort_by_key(|&(_, rate)| Reverse(rate));
        rates.into_iter().take(MAX_PORTS).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
