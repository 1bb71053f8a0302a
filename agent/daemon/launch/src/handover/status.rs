//! The fields of an agent's status that a handover needs.
//!
//! The status may be that of an earlier or a later version. So a field that is missing, `null` or of another
//! type has its default value, and the others still count.

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::{Number, Value};

/// The response to a request for the status.
#[derive(Deserialize)]
pub(super) struct StatusResponse {
    pub(super) status: Status,
}

/// The default is the status of an agent that does not respond.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Status {
    /// The reasons why the agent is not ready. `None` if they are unknown, which also counts as not ready.
    #[serde(deserialize_with = "lenient")]
    waiting_for: Option<Vec<IgnoredAny>>,
    #[serde(deserialize_with = "lenient")]
    router: Router,
    #[serde(deserialize_with = "lenient")]
    problems: Vec<Problem>,
}

impl Status {
    pub(super) fn is_ready(&self) -> bool {
        self.waiting_for.as_ref().is_some_and(Vec::is_empty)
    }

    /// Returns whether any reachable peer replies to probes.
    pub(super) fn has_path(&self) -> bool {
        self.router.peers.iter().any(|peer| peer.reachable && peer.method.round_trip_us.is_some())
    }

    pub(super) fn problem_summaries(&self) -> Vec<&str> {
        self.problems.iter().filter_map(|problem| problem.summary.as_deref()).collect()
    }
}

#[derive(Default, Deserialize)]
struct Router {
    peers: Vec<Peer>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Peer {
    #[serde(deserialize_with = "lenient")]
    reachable: bool,
    #[serde(deserialize_with = "lenient")]
    method: Method,
}

#[derive(Default, Deserialize)]
struct Method {
    /// Only a path on which probes are answered has a round-trip time.
    round_trip_us: Option<Number>,
}

#[derive(Deserialize)]
struct Problem {
    summary: Option<String>,
}

/// Reads a field, or returns its default if another version has given it a different form.
fn lenient<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(field: D) -> Result<T, D::Error> {
    Ok(serde_json::from_value(Value::deserialize(field)?).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unknown_null_and_mistyped_fields_leave_the_others_readable() {
        let peers = json!([{"method": null}, {"reachable": true, "method": {"round_trip_us": 80}}]);
        let json = json!({"waiting_for": [], "router": {"peers": peers}, "problems": 3, "new": true});
        let status: Status = serde_json::from_value(json).unwrap();
        assert!(status.is_ready() && status.has_path());
        assert!(!Status::default().is_ready() && !Status::default().has_path());
    }
}
