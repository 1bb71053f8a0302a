//! Handles agents of 0.3.0, which do not know the settings that name members.
//!
//! Such a setting of `weave set` gives a role to the members in its value, as [`GATEWAYS`] does. Unlike other
//! settings, it has no option of `weave launch`.

use weave_proto::PeerName;
use weave_proto::local::control::{FailureCode, PeerQuery};
use weave_proto::local::status::Status;
use weave_proto::peer::Query;
use weave_proto::text::abridged;
use weave_settings::table::{GATEWAYS, Setting};
use weave_status::answers::health::{MAX_PARALLEL, NODE_TIMEOUT};
use weave_status::peers::{member_names, reachable_peers};

use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};

/// The most nodes that the error names.
const MAX_NAMED: usize = 5;

/// What 0.3.0 appends to `KEY=VALUE` if it does not know the key. That release reports no error code, so
/// only the text identifies this failure.
const UNKNOWN_SETTING: &str = ": this agent does not know the setting, so update it";

/// Refuses to mark nodes as often off or temporary while an agent of 0.3.0 is connected. It would warn of the
/// unknown setting.
pub(crate) fn refuse_old_agents(agent: &AgentClient, status: &Status) -> CommandResult {
    let peers = Vec::from_iter(reachable_peers(status));
    // 0.3.0 does not know this query either.
    let query = PeerQuery { peers, query: Query::Settings {}, timeout: NODE_TIMEOUT, parallel: MAX_PARALLEL };
    let mut names = member_names(status);
    let mut old = Vec::new();
    agent.ask(query, |answer| {
        if answer.result.is_err_and(|failure| failure.code == FailureCode::Unsupported) {
            old.extend(names.remove(&answer.peer));
        }
    })?;

    if old.is_empty() {
        return Ok(());
    }
    let nodes = abridged(old, MAX_NAMED);
    Err(CommandError::failed(format!("to mark nodes, first update the agents of {nodes}")))
}

/// Returns whether `peer` has failed to apply a list only because of unknown settings that ask nothing of it.
/// `failure` has one report per setting, with semicolons between them.
pub(super) fn is_about_other_nodes(failure: &str, peer: PeerName) -> bool {
    failure
        .split("; ")
        .all(|report| UnknownSetting::parse(report).is_some_and(|setting| setting.asks_nothing_of(peer)))
}

/// A setting that an old agent has reported as unknown.
struct UnknownSetting<'a> {
    key: &'a str,
    value: &'a str,
}

impl<'a> UnknownSetting<'a> {
    /// Returns `None` for the report of another failure.
    fn parse(report: &'a str) -> Option<Self> {
        let (key, value) = report.strip_suffix(UNKNOWN_SETTING)?.split_once('=')?;
        Some(Self { key, value })
    }

    fn asks_nothing_of(&self, peer: PeerName) -> bool {
        let names_members = Setting::named(self.key).is_some_and(|setting| !setting.has_option());
        // A gateway must act on its role itself. All peer names have the same length, so none contains another.
        let is_gateway = self.key == GATEWAYS.name && self.value.contains(&peer.to_string());
        names_members && !is_gateway
    }
}
