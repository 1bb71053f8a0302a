//! Counts the packets that policies deny, and logs who sent them to whom.

mod reason;

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_nftables::IpFamily;
use weave_policy::nftables::MAX_DENIALS;
use weave_policy::{Compiler, Direction, Protocol};
use weave_proto::local::status::DeniedPackets;

pub use self::reason::denied_by;
use self::reason::reason_in_direction;
use super::table::Denial;

/// Maximum number of denied connections in the log for each reading. A pod that scans ports would fill the
/// disk.
const MAX_LOGGED: usize = 10;
/// Maximum number of counters with a port. Further packets share one counter per direction and protocol.
const MAX_COUNTERS: usize = 1000;

/// Replaces the reason in the counters that sum up all further ones. Their port is 0.
const OTHERS: &str = "others";

/// A list of the kernel is nearly full from this number of denied connections on.
const NEARLY_FULL: usize = MAX_DENIALS as usize * 9 / 10;
/// The warning about a nearly full list names only a source with more entries than this.
const MIN_ENTRIES_OF_CAUSE: usize = NEARLY_FULL / 10;

/// The identity of a denied connection.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ConnectionKey {
    direction: Direction,
    source: IpAddr,
    destination: IpAddr,
    protocol: Protocol,
    port: u16,
}

/// The labels of one counter in the status and the metrics.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CounterKey {
    /// The policies or the rule that denied the packets.
    policy: String,
    direction: Direction,
    protocol: Protocol,
    port: u16,
}

/// Counts denied packets by policy, direction and port.
#[derive(Debug, Default)]
pub(super) struct DenialCounter {
    /// The packets of each connection at the last reading.
    seen: BTreeMap<ConnectionKey, u64>,
    /// The packets since the start.
    counts: BTreeMap<CounterKey, u64>,
}

impl DenialCounter {
    /// Adds the packets that were denied since the last reading, and logs new connections. `denials` are the
    /// kernel's current counters.
    pub(super) fn update(&mut self, denials: Vec<Denial>, compiler: &Compiler) {
        let mut seen = BTreeMap::new();
        let mut new_connections = 0;
        for denial in denials {
            let Denial { direction, source, destination, protocol, port, packets } = denial;
            let key = ConnectionKey { direction, source, destination, protocol, port };
            // The kernel's counter restarts after some minutes without packets.
            let before = self.seen.get(&key).copied().filter(|before| *before <= packets);
            seen.insert(key, packets);
            let new = packets - before.unwrap_or(0);
            if new == 0 {
                continue;
            }

            let reason = reason_in_direction(direction, compiler, &denial.connection(compiler));
            if before.is_none() {
                new_connections += 1;
                if new_connections <= MAX_LOGGED {
                    log_denial(compiler, &denial, &reason);
                }
            }
            self.count(CounterKey { policy: reason, direction, protocol, port }, new);
        }

        let unlogged = new_connections.saturating_sub(MAX_LOGGED);
        if unlogged > 0 {
            tracing::info!(connections = unlogged, "network policies denied further connections");
        }
        self.seen = seen;
    }

    /// Adds packets to a counter. If there are too many counters, a new key is counted under [`OTHERS`].
    fn count(&mut self, key: CounterKey, packets: u64) {
        let has_room = self.counts.len() < MAX_COUNTERS || self.counts.contains_key(&key);
        let key = if has_room { key } else { CounterKey { policy: OTHERS.to_owned(), port: 0, ..key } };
        *self.counts.entry(key).or_default() += packets;
    }

    /// Returns the counters since the start.
    pub(super) fn counts(&self) -> Vec<DeniedPackets> {
        let mut counts = Vec::new();
        for (key, &packets) in &self.counts {
            counts.push(DeniedPackets {
                policy: key.policy.clone(),
                direction: key.direction.to_string(),
                protocol: key.protocol.to_string(),
                port: key.port,
                packets,
            });
        }
        counts
    }
}

fn log_denial(compiler: &Compiler, denial: &Denial, reason: &str) {
    let &Denial { protocol, port, .. } = denial;
    let source = describe_address(compiler, denial.source);
    let destination = describe_address(compiler, denial.destination);
    tracing::info!(%source, %destination, %protocol, port, %reason, "network policies denied a connection");
}

/// Returns a warning if one of the kernel's lists is nearly full. It names the busiest source, if that has
/// more than [`MIN_ENTRIES_OF_CAUSE`] entries. The kernel has one list per direction and family.
pub(super) fn full_list_warning(denials: &[Denial], compiler: &Compiler) -> Option<String> {
    let by_source = nearly_full_list(denials)?;
    let busiest = by_source.into_iter().max_by_key(|&(_, entries)| entries);
    let cause = match busiest {
        Some((source, entries)) if entries > MIN_ENTRIES_OF_CAUSE => {
            format!("the source with the most entries is {}", describe_address(compiler, source))
        }
        Some(_) | None => "no single source is the cause".to_owned(),
    };
    Some(format!(
        "the list of denied connections is nearly full, so the log and the metrics may miss further ones, which are still \
         denied; {cause}: `weave status policy` shows the denied ports"
    ))
}

/// Returns the number of entries by source in the first list that is nearly full.
fn nearly_full_list(denials: &[Denial]) -> Option<BTreeMap<IpAddr, usize>> {
    let mut lists: BTreeMap<(Direction, IpFamily), BTreeMap<IpAddr, usize>> = BTreeMap::new();
    for Denial { direction, source, .. } in denials {
        let list = lists.entry((*direction, IpFamily::of(*source))).or_default();
        *list.entry(*source).or_default() += 1;
    }
    lists.into_values().find(|list| list.values().sum::<usize>() >= NEARLY_FULL)
}

/// Returns the pod or node with this address, or the address.
fn describe_address(compiler: &Compiler, address: IpAddr) -> String {
    match (compiler.pod_name(address), compiler.endpoint(address).node) {
        (Some(pod), _) => format!("{pod} ({address})"),
        (None, Some(node)) => format!("node {} ({address})", node.name),
        (None, None) => address.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use weave_policy::{Change, ObjectName, Pod, Policy, Update};

    use super::*;

    fn denial(port: u16, packets: u64) -> Denial {
        Denial {
            direction: Direction::Ingress,
            source: [10, 32, 0, 2].into(),
            destination: [10, 32, 0, 3].into(),
            protocol: Protocol::Tcp,
            port,
            packets,
        }
    }

    /// Returns a compiler that knows the pod `x/db` and the policy that isolates it.
    fn compiler() -> Compiler {
        let mut compiler = Compiler::default();
        let pod = Pod {
            namespace: "x".into(),
            name: "db".into(),
            addresses: [denial(0, 0).destination].into(),
            ..Pod::default()
        };
        let name = ObjectName::new("x", "deny");
        let object = r#"{"metadata": {"namespace": "x", "name": "deny"}, "spec": {"podSelector": {}}}"#;
        let (policy, _) = Policy::from_network_policy(&serde_json::from_str(object).unwrap());
        compiler.update(Change::Pods(Update::One(pod.object_name(), Some(pod.into()))));
        compiler.update(Change::NetworkPolicies(Update::One(name, Some(policy))));
        compiler
    }

    #[test]
    fn packets_are_counted_once_by_the_policy_that_isolates_the_pod() {
        let (mut counter, compiler) = (DenialCounter::default(), compiler());
        counter.update(vec![denial(80, 3)], &compiler);
        counter.update(vec![denial(80, 3)], &compiler);
        counter.update(vec![denial(80, 5), denial(81, 1)], &compiler);
        // The kernel has forgotten the connection, and then counts it again.
        counter.update(vec![denial(80, 1)], &compiler);
        let counts = counter.counts();
        let counts: Vec<_> = counts.iter().map(|it| (it.policy.as_str(), it.port, it.packets)).collect();
        assert_eq!(counts, [("NetworkPolicy x/deny", 80, 6), ("NetworkPolicy x/deny", 81, 1)]);
    }

    #[test]
    fn nearly_full_list_names_the_source_with_most_entries() {
        let warning = |denials: &[Denial]| full_list_warning(denials, &compiler());
        let scan = |direction| {
            (1..=3000).map(move |port| Denial {
                direction,
                source: denial(0, 0).destination,
                ..denial(port, 1)
            })
        };
        let others = || (1..=1000).map(|port| denial(port, 1));
        assert_eq!(warning(&Vec::from_iter(scan(Direction::Egress).chain(others()))), None);
        let text = warning(&Vec::from_iter(scan(Direction::Ingress).chain(others()))).unwrap();
        assert!(text.contains("the most entries is x/db (10.32.0.3):"), "{text}");
        let hosts = (0..4000_u32).map(|host| Denial { source: host.to_be_bytes().into(), ..denial(80, 1) });
        assert!(warning(&Vec::from_iter(hosts)).unwrap().contains("no single source"));
    }

    #[test]
    fn scan_of_all_ports_adds_a_limited_number_of_counters() {
        let (mut counter, compiler) = (DenialCounter::default(), compiler());
        counter.update((1..=3000).map(|port| denial(port, 1)).collect(), &compiler);
        let counts = counter.counts();
        assert_eq!(counts.len(), MAX_COUNTERS + 1);
        assert_eq!(counts.iter().map(|it| it.packets).sum::<u64>(), 3000);
    }
}
