//! Warns of peers that differ from this one in a setting for which [`TABLE`] has a [`Comparison`].
//!
//! A difference is normal for a moment, until the listings of a new peer have arrived or files are copied to
//! all nodes. So a warning needs two checks in a row.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use tokio::sync::watch;
use weave_control_plane::ControlPlane;
use weave_event_loop::EventLoopHandle;
use weave_proto::Nickname;
use weave_proto::text::abridged;
use weave_reporting::notes::Notes;
use weave_settings::resolve::{MESH_POLICIES, Resolved};
use weave_settings::table::{Comparison, POLICY_DIR, Setting, TABLE};
use weave_status::StatusReceiver;

/// The shortest time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A check takes time for each owner of addresses, so each makes the interval longer.
const INTERVAL_PER_OWNER: Duration = Duration::from_millis(10);
/// The most peers that a warning names.
const MAX_NAMED: usize = 5;

/// The peers whose value of a setting is not `own`, each with its value.
struct Difference {
    setting: &'static Setting,
    comparison: Comparison,
    own: Option<String>,
    peers: Vec<(Nickname, String)>,
}

impl Difference {
    /// Returns a text for each peer whose value the operator should correct.
    fn other_values(&self, resolved: &Resolved) -> BTreeSet<String> {
        // A setting of a locked mesh differs only until all nodes have applied it. A node that cannot apply
        // it shows its own warning.
        if resolved.chosen(self.setting).source.is_locked_mesh() {
            return BTreeSet::new();
        }
        self.peers.iter().map(|(peer, value)| format!("{peer} has {value}")).collect()
    }

    /// Returns the warning that names the `lasting` ones of the other values.
    fn warning(&self, resolved: &Resolved, lasting: &BTreeSet<String>) -> Option<String> {
        let own = self.own.as_ref()?;
        if lasting.is_empty() {
            return None;
        }
        let others = abridged(lasting, MAX_NAMED);
        let remedy = remedy(resolved, self.setting, self.comparison.placeholder);
        Some(format!("{}: this peer has {own}, {others}; {remedy}", self.comparison.effect))
    }
}

/// The other values that the last check has found, by the name of their setting.
#[derive(Default)]
struct LastCheck(BTreeMap<&'static str, BTreeSet<String>>);

impl LastCheck {
    /// Stores what a new check has found for a setting. Returns what both checks have found.
    fn update(&mut self, setting: &Setting, found: BTreeSet<String>) -> BTreeSet<String> {
        let last = self.0.entry(setting.name).or_default();
        let lasting = found.intersection(last).cloned().collect();
        *last = found;
        lasting
    }

    fn is_empty(&self) -> bool {
        self.0.values().all(BTreeSet::is_empty)
    }
}

fn compare(control_plane: &ControlPlane) -> Vec<Difference> {
    let mut differences = Vec::new();
    for setting in TABLE {
        let Some(comparison) = setting.comparison else { continue };
        let own = control_plane.own_setting(comparison.advertised);
        let peers = control_plane.peers_with_other(comparison.advertised);
        differences.push(Difference { setting, comparison, own, peers });
    }
    differences
}

/// Keeps the warnings up to date. Runs until the agent stops.
pub async fn watch(
    settings: watch::Receiver<Resolved>,
    event_loop: EventLoopHandle,
    mut status: StatusReceiver,
    notes: Notes,
) -> Result<()> {
    let mut last_check = LastCheck::default();
    loop {
        let owners = status.borrow().ipam.as_ref().map_or(0, |ipam| ipam.shares.len());
        weave_os::tick::sleep(CHECK_INTERVAL + INTERVAL_PER_OWNER * owners as u32).await;

        for difference in event_loop.read(compare).await? {
            let resolved = settings.borrow();
            let lasting = last_check.update(difference.setting, difference.other_values(&resolved));
            notes.set(difference.comparison.problem, difference.warning(&resolved, &lasting));
        }

        // Only policies change while the agents run. All other differences begin with a start, which changes
        // the status.
        let has_policies = settings.borrow().chosen(&POLICY_DIR).value != POLICY_DIR.default;
        if !has_policies && last_check.is_empty() {
            status.changed().await?;
        }
    }
}

fn remedy(resolved: &Resolved, setting: &Setting, placeholder: &str) -> String {
    let own = resolved.chosen(setting).value;
    let is_locked = resolved.settings.is_locked;
    // If this node has no value of its own, the operator has more likely forgotten the option here than set it
    // by mistake on the peers.
    if own == setting.default || own == MESH_POLICIES {
        format!("to use theirs here, {}", setting.advice(placeholder, is_locked))
    } else {
        format!("to use this one everywhere: {}", setting.advice_for_all(&own, is_locked))
    }
}
