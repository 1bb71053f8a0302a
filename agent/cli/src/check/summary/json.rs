//! The output of `weave check --json`.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;
use weave_proto::PeerName;
use weave_proto::local::control::Failure;
use weave_proto::local::status::RouteStatus;
use weave_proto::peer::check::CheckReport;

use super::{Line, Summary};

#[derive(Serialize)]
struct CheckDocument<'a> {
    ok: bool,
    problems: Vec<Line>,
    /// The answers, by peer name.
    reports: BTreeMap<String, NodeAnswer<'a>>,
    /// The routes through other nodes as each node applies them, by peer name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    routes: &'a BTreeMap<PeerName, Vec<RouteStatus>>,
    sample: bool,
}

#[derive(Serialize)]
#[serde(untagged)]
enum NodeAnswer<'a> {
    Report(&'a CheckReport),
    Missing { failed: &'a Failure },
}

impl Summary {
    /// Returns the document as a [`Value`], which sorts the keys at all levels. The released output has that
    /// order.
    pub(in crate::check) fn to_json(&self) -> serde_json::Result<Value> {
        let mut reports = BTreeMap::new();
        for (peer, answer) in &self.answers {
            let answer = match answer {
                Ok(report) => NodeAnswer::Report(report),
                Err(failed) => NodeAnswer::Missing { failed },
            };
            reports.insert(peer.to_string(), answer);
        }

        let document = CheckDocument {
            ok: self.is_ok(),
            problems: self.lines(),
            reports,
            routes: &self.routes,
            sample: self.plan.is_sample,
        };
        serde_json::to_value(document)
    }
}
