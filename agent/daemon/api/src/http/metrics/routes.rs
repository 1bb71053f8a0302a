//! Computes the metrics of the routes through other nodes. A mesh without routes has none of them.

use std::fmt;

use weave_proto::local::status::{ExitState, RouteStatus};
use weave_status::routes::{families, lost_family};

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
                flag(status.active.is_some() && status.errors.is_empty() && lost_family(status).is_none()),
            ));
            for exit in &status.exits {
                let labels = [to.as_str(), from.as_str(), exit.node.as_str()];
                ready.push((labels, flag(exit.state == ExitState::Ready)));
                let mut used = status
                    .active
                    .iter()
                    .chain(families(status).into_iter().filter_map(|family| family.active));
                active.push((labels, flag(used.any(|used| used.node == exit.node))));
            }
        }
        self.gauges(&table::ROUTE_UP, up)?;
        self.gauges(&table::ROUTE_EXIT_READY, ready)?;
        self.gauges(&table::ROUTE_EXIT_ACTIVE, active)
    }
}
