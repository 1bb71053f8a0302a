//! Computes the metrics of the routes through other nodes. A mesh without routes has none of them.

use std::fmt;

use weave_proto::local::status::{ExitState, RouteStatus};

use super::{Writer, flag, table};

impl Writer<'_> {
    pub(super) fn routes(&mut self, routes: &[RouteStatus]) -> fmt::Result {
        if routes.is_empty() {
            return Ok(());
        }
        let labels = routes.iter().map(|status| (status.route.to.to_string(), status.route.sources()));
        let labels = Vec::from_iter(labels);

        let mut up = Vec::new();
        let mut ready = Vec::new();
        let mut active = Vec::new();
        for (status, (to, from)) in routes.iter().zip(&labels) {
            up.push((
                [to.as_str(), from.as_str()],
                flag(status.active.is_some() && status.problems.is_empty()),
            ));
            for exit in &status.exits {
                let labels = [to.as_str(), from.as_str(), exit.node.as_str()];
                ready.push((labels, flag(exit.state == ExitState::Ready)));
                active
                    .push((labels, flag(status.active.as_ref().is_some_and(|used| used.node == exit.node))));
            }
        }
        self.gauges(&table::ROUTE_UP, up)?;
        self.gauges(&table::ROUTE_EXIT_READY, ready)?;
        self.gauges(&table::ROUTE_EXIT_ACTIVE, active)
    }
}
