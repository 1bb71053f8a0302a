//! Warns in the status about clients that have used up a [quota](crate::shares).

use std::time::Duration;

use tokio::time::sleep;
use weave_reporting::notes::ProblemKind;

use super::Server;
use crate::shares::Excess;
use crate::zone::reverse_name;

/// The minimum time for which the status names a client that has used up a quota.
const EXCESS_LIFETIME: Duration = Duration::from_secs(30);

impl Server {
    /// Warns in the status about the client that has last used up a quota. Never returns.
    pub(super) async fn report_excess(&self) {
        let mut excess = self.excess.subscribe();
        while excess.changed().await.is_ok() {
            let last = *excess.borrow_and_update();
            let warning = last.map(|last| self.excess_warning(last));
            self.notes.set(ProblemKind::DnsQueries, warning);
            sleep(EXCESS_LIFETIME).await;
            if !excess.borrow().has_changed() {
                self.notes.set(ProblemKind::DnsQueries, None);
            }
        }
    }

    fn excess_warning(&self, Excess { client, quota }: Excess) -> String {
        let table = self.inputs.table.borrow();
        let sender = if Some(client) == self.address() {
            "a program of this node".to_owned()
        } else if let Some(name) = reverse_name(client, table.names()) {
            format!("the container {name} ({client})")
        } else {
            format!("the container {client}")
        };
        format!(
            "some DNS queries of {sender} fail, because it has used up its share of {quota}; check which names it asks for, and how often"
        )
    }
}
