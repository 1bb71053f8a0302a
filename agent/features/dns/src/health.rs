//! Leaves replicas that are not ready out of DNS responses, if another replica can take their place.
//!
//! | a replica that | is left out if another one |
//! |---|---|
//! | is healthy, or has an unknown health | never |
//! | is starting | is healthy |
//! | is unhealthy | is healthy, or has an unknown health |
//!
//! So the members of a cluster find each other while they wait for a quorum, when none of them is healthy. The
//! health is unknown without a health check. Such a replica may be starting too, so it must not hide those
//! that are.

use std::net::IpAddr;

use weave_proto::containers::{ContainerTable, Health};

/// Returns the addresses of a name that belong in a response.
pub(crate) fn prefer_healthy(addresses: Vec<IpAddr>, table: &ContainerTable) -> Vec<IpAddr> {
    if addresses.len() < 2 {
        return addresses;
    }
    let states = Vec::from_iter(addresses.iter().map(|&address| table.record_at(address)?.health));
    let has_healthy = states.contains(&Some(Health::Healthy));
    let has_unknown = states.contains(&None);
    let replicas = addresses.into_iter().zip(states).filter(|(_, health)| match health {
        Some(Health::Healthy) | None => true,
        Some(Health::Starting) => !has_healthy,
        Some(Health::Unhealthy) => !has_healthy && !has_unknown,
    });
    replicas.map(|(address, _)| address).collect()
}

#[cfg(test)]
mod tests {
    use super::Health::{Healthy, Starting, Unhealthy};
    use super::*;
    use crate::scope::tests::{Knowledge, record};

    /// Returns the positions of the replicas in a response.
    fn response(replicas: &[Option<Health>]) -> Vec<usize> {
        let addresses =
            Vec::from_iter((1..).take(replicas.len()).map(|last| IpAddr::from([10, 32, 0, last])));
        let mut known = Knowledge::default();
        for (address, &health) in addresses.iter().zip(replicas) {
            known.containers.push(weave_proto::containers::ContainerRecord {
                health,
                ..record(&address.to_string(), &["db"])
            });
        }
        let kept = prefer_healthy(addresses.clone(), &known.table());
        (0..replicas.len()).filter(|&index| kept.contains(&addresses[index])).collect()
    }

    #[test]
    fn members_that_wait_for_a_quorum_find_each_other() {
        assert_eq!(response(&[Some(Unhealthy), Some(Unhealthy), Some(Starting)]), [0, 1, 2]);
        assert_eq!(response(&[Some(Starting), Some(Starting), None]), [0, 1, 2]);
    }

    #[test]
    fn replica_is_left_out_if_another_can_take_its_place() {
        assert_eq!(response(&[Some(Healthy), Some(Starting), Some(Unhealthy), None]), [0, 3]);
        assert_eq!(response(&[Some(Unhealthy), None]), [1]);
    }
}
