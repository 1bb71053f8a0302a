//! Finds the routes through other nodes that do not work, or that have lost an exit node.

use weave_proto::local::status::Status;
use weave_reporting::notes::ProblemKind;

use super::model::{Affected, Problem};
use crate::routes::{failures, lacks_exit, remedy};

/// Returns a problem for each route with a failed exit node, and for each fault of this node.
pub(super) fn problems(status: &Status) -> Vec<Problem> {
    let mut problems = Vec::new();
    for state in &status.node.routes {
        let route = &state.route;
        for problem in &state.problems {
            problems
                .push(Problem::new(ProblemKind::BrokenRoutes, format!("the route to {route}: {problem}")));
        }

        let failures = failures(state);
        if failures.is_empty() {
            continue;
        }
        let (kind, summary) = if lacks_exit(state) {
            let summary = format!("the route to {route} has no working exit node, so its connections fail");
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
}
