//! Decides whether an endpoint without an interface of its own names a gateway. It has no I/O.
//!
//! Docker joins a container's networks in random order, and only the first of weave gets an interface. Among the endpoints
//! with a gateway, Docker takes the first that is not internal, by the names of their networks. That one publishes the
//! container's ports. Without one, Docker's resolver forwards no query from the host. So the gateways must not depend on the order.
//!
//! Before version 28, a start sets up the endpoints only after all have joined, those with a gateway first, and then by their
//! names. It fails if a gateway or a route through one comes before the interface.

use anyhow::{Result, ensure};

/// One network of a container.
#[derive(Debug, Clone, Copy)]
pub(super) struct JoinedNetwork<'a> {
    pub(super) name: &'a str,
    pub(super) exit: Exit,
}

/// How a network leads out of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Exit {
    /// It is internal.
    None,
    /// By its gateway. The agent publishes the container's ports.
    Gateway,
    /// By `docker_gwbridge`, on which Docker publishes them.
    DockerBridge,
}

/// What an endpoint that shares an interface tells Docker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Nothing,
    Gateway,
    /// It lets Docker connect the container to `docker_gwbridge`, unless another endpoint has a gateway.
    DockerBridge,
    /// It cannot have a gateway, and the interface belongs to an internal network. So it names a default route, which
    /// Docker never adds, and the agent publishes the ports without being asked.
    HiddenGateway,
    /// It cannot have a gateway, and the interface has none. So it adds the default route, which keeps the container off
    /// `docker_gwbridge`, and the agent publishes the ports without being asked.
    DefaultRoute,
}

/// Returns the role of the endpoint in the network `own`, which uses the interface of `first`.
///
/// # Errors
/// Returns an error if the order would decide who publishes the container's ports.
pub(super) fn role(own: JoinedNetwork<'_>, first: JoinedNetwork<'_>, is_in_container: bool) -> Result<Role> {
    for (of_docker, of_agent) in [(own, first), (first, own)] {
        ensure!(
            (of_docker.exit, of_agent.exit) != (Exit::DockerBridge, Exit::Gateway)
                || is_in_container
                || of_docker.name < of_agent.name,
            "only one of the networks {:?} and {:?} leaves the ports to Docker, which needs Docker 28: give both the same \
             option works.weave.ports",
            of_agent.name,
            of_docker.name
        );
    }
    Ok(match (own.exit, first.exit) {
        (Exit::None, _) => Role::Nothing,
        // Docker prefers even an internal network's gateway to `docker_gwbridge`, and would then publish nothing.
        (_, Exit::None) if is_in_container => Role::Gateway,
        (_, Exit::None) => Role::HiddenGateway,
        (Exit::DockerBridge, _) => Role::DockerBridge,
        (Exit::Gateway, Exit::DockerBridge) if !is_in_container => Role::DefaultRoute,
        (Exit::Gateway, Exit::DockerBridge) => Role::Gateway,
        // A bridge whose name lies between the two must not get the default route.
        (Exit::Gateway, Exit::Gateway) if is_in_container && own.name < first.name => Role::Gateway,
        (Exit::Gateway, Exit::Gateway) => Role::Nothing,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns who publishes the ports. `None` if the container does not start.
    fn publisher(first: JoinedNetwork<'_>, second: JoinedNetwork<'_>, is_in_container: bool) -> Option<Exit> {
        let second = match role(second, first, is_in_container).ok()? {
            Role::Nothing => Exit::None,
            Role::Gateway | Role::HiddenGateway | Role::DefaultRoute => Exit::Gateway,
            Role::DockerBridge => Exit::DockerBridge,
        };
        let winner =
            [Exit::Gateway, Exit::DockerBridge].into_iter().find(|exit| [first.exit, second].contains(exit));
        Some(winner.unwrap_or(Exit::None))
    }

    #[test]
    fn order_of_two_networks_does_not_decide_who_publishes() {
        let exits = [Exit::None, Exit::Gateway, Exit::DockerBridge];
        for (one, other) in exits.into_iter().flat_map(|one| exits.map(|other| (one, other))) {
            let (a, b) = (JoinedNetwork { name: "a", exit: one }, JoinedNetwork { name: "b", exit: other });
            assert!(publisher(a, b, true).is_some());
            if [one, other].contains(&Exit::None) && [one, other].contains(&Exit::DockerBridge) {
                assert_ne!(publisher(a, b, false), Some(Exit::None));
                continue;
            }
            for is_in_container in [true, false] {
                assert_eq!(publisher(a, b, is_in_container), publisher(b, a, is_in_container), "{a:?} {b:?}");
            }
        }
    }
}
