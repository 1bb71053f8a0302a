//! Finds the routes through other nodes that do not work, or that have lost an exit node.

use weave_proto::local::status::Status;
use weave_reporting::notes::ProblemKind;

use super::model::{Affected, Problem};
use crate::routes::{failures, lacks_exit, lost_family, remedy, source_changes};

/// Returns a problem for each route with a failed exit node, and for each fault of this node.
pub(super) fn problems(status: &Status) -> Vec<Problem> {
    let mut problems = Vec::new();
    for state in &status.node.routes {
        let route = &state.route;
        let about_route = |kind, text| Problem::new(kind, format!("the route to {route}: {text}"));
        problems.extend(state.errors.iter().map(|text| about_route(ProblemKind::BrokenRoutes, text.clone())));
        problems
            .extend(state.problems.iter().map(|text| about_route(ProblemKind::ImpairedRoutes, text.clone())));
        problems.extend(source_changes(state).into_iter().map(|text| {
            about_route(
                ProblemKind::ExitAddress,
                format!("{text}: update the firewalls that know only the old one"),
            )
        }));

        let failures = failures(state);
        if failures.is_empty() {
            continue;
        }
        let (kind, summary) = if lacks_exit(state) {
            let summary = format!("the route to {route} has no working exit node, so its connections fail");
            (ProblemKind::BrokenRoutes, summary)
        } else if let Some(family) = lost_family(state) {
            let summary = format!(
                "the route to {route} has no working exit node for {family}, so those connections fail"
            );
            (ProblemKind::BrokenRoutes, summary)
        } else {
            (ProblemKind::ExitNodes, format!("the route to {route} cannot use all its exit nodes"))
        };
        let remedy = Some(remedy(state, status.membership.is_some()));
        problems.push(Problem { kind, summary, affected: vec![Affected::this_node(failures)], remedy });
    }
    problems
}

#[cfg(test)]
mod tests {
    use weave_proto::Cidr;
    use weave_proto::local::status::ActiveByFamily;
    use weave_proto::local::status::ExitState::{self, Missing, Ready, Unknown, Unreachable};

    use super::*;
    use crate::samples::{route, sample};

    fn kinds(states: [ExitState; 2]) -> Vec<ProblemKind> {
        let mut status = sample();
        status.node.routes = vec![route(states)];
        problems(&status).iter().map(|problem| problem.kind).collect()
    }

    #[test]
    fn route_is_broken_only_when_all_exit_nodes_have_failed() {
        assert_eq!(kinds([Ready, Ready]), []);
        assert_eq!(kinds([Unknown, Unknown]), []);
        assert_eq!(kinds([Unreachable, Unknown]), [ProblemKind::ExitNodes]);
        assert_eq!(kinds([Ready, Missing]), [ProblemKind::ExitNodes]);
        assert_eq!(kinds([Unreachable, Missing]), [ProblemKind::BrokenRoutes]);
    }

    #[test]
    fn family_is_missed_only_if_an_exit_node_has_had_it() {
        let mut status = sample();
        let mut state = route([Ready, Ready]);
        state.active_by_family = Some(ActiveByFamily { ipv4: state.active.clone(), ipv6: None });
        status.node.routes = vec![state];
        assert!(problems(&status).is_empty());

        let exit = &mut status.node.routes[0].exits[1];
        (exit.state, exit.lost) = (ExitState::Partial, vec![Cidr::ALL_IPV6]);
        let [problem] = &problems(&status)[..] else { panic!() };
        assert!(problem.kind == ProblemKind::BrokenRoutes && problem.summary.contains("for IPv6"));
    }
}
