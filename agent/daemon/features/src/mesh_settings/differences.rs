//! Warns of peers that differ from this one in multicast, the DNS domain or network policies.
//!
//! A difference is normal for a moment, until the listings of a new peer have arrived or files are copied to all nodes. So a
//! warning needs two checks in a row.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use weave_base::notes::{Notes, ProblemKind};
use weave_event_loop::EventLoopHandle;
use weave_proto::Nickname;
use weave_proto::peer::settings::DEFAULT_DOMAIN;
use weave_proto::text::abridged;
use weave_router::Router;
use weave_settings::advice::{DNS_DOMAIN, MULTICAST, POLICY_DIR};
use weave_status::StatusReceiver;

/// The shortest time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A check takes time for each owner of addresses, so each makes the interval longer.
const INTERVAL_PER_OWNER: Duration = Duration::from_millis(10);
/// The most peers that a warning names.
const MAX_NAMED: usize = 5;

pub struct OwnSettings {
    pub has_multicast: bool,
    pub has_policies: bool,
    pub dns_domain: String,
}

/// The peers that differ in each setting, as the warnings name them.
#[derive(Default, PartialEq)]
struct Differences {
    multicast: BTreeSet<String>,
    domain: BTreeSet<String>,
    policies: BTreeSet<String>,
}

impl Differences {
    fn find(router: &Router) -> Self {
        let names = |peers: Vec<Nickname>| peers.iter().map(ToString::to_string).collect();
        let domains = router.peers_with_other_domain().into_iter();
        let mut found = Self {
            multicast: names(router.peers_with_other_multicast()),
            domain: domains.map(|(peer, domain)| format!("{peer} has {domain}")).collect(),
            policies: names(router.peers_with_other_policies()),
        };
        // What a locked mesh decides differs only until all nodes have applied it. A node that cannot has its own warning.
        if let Some(list) = router.members().list.as_ref().filter(|list| list.locked.value) {
            found.multicast.retain(|_| !list.settings.value.contains_key(MULTICAST.name));
            found.domain.retain(|_| !list.settings.value.contains_key(DNS_DOMAIN.name));
            found.policies.retain(|_| list.policies.value.is_none());
        }
        found
    }
}

/// Keeps the warnings up to date. Runs until the agent stops.
pub async fn watch(
    own: OwnSettings,
    event_loop: EventLoopHandle,
    mut status: StatusReceiver,
    notes: Notes,
) -> Result<()> {
    let mut last = Differences::default();
    loop {
        let owners = status.borrow().ipam.as_ref().map_or(0, |ipam| ipam.shares.len());
        tokio::time::sleep(CHECK_INTERVAL + INTERVAL_PER_OWNER * owners as u32).await;
        let found = event_loop.read(Differences::find).await?;
        let peers = lasting(&last.multicast, &found.multicast);
        notes.set(ProblemKind::DifferentMulticast, peers.map(|peers| own.multicast_warning(&peers)));
        let peers = lasting(&last.domain, &found.domain);
        notes.set(ProblemKind::DifferentDomain, peers.map(|peers| own.domain_warning(&peers)));
        let peers = lasting(&last.policies, &found.policies);
        notes.set(ProblemKind::DifferentPolicies, peers.map(|peers| own.policy_warning(&peers)));
        // Only policies change while the agents run. All other differences begin with a start, which changes the status.
        if !own.has_policies && found == Differences::default() {
            status.changed().await?;
        }
        last = found;
    }
}

/// Names the peers that both checks have found. `None` if there are none.
fn lasting(last: &BTreeSet<String>, found: &BTreeSet<String>) -> Option<String> {
    let both = last & found;
    (!both.is_empty()).then(|| abridged(both, MAX_NAMED))
}

impl OwnSettings {
    fn multicast_warning(&self, peers: &str) -> String {
        let remedy = MULTICAST.how_to_set("true");
        if self.has_multicast {
            format!("multicast does not reach the peers that have it off: {peers}; on each of them, {remedy}")
        } else {
            format!("multicast is off on this node, but other peers have it: {peers}; to take part, {remedy}")
        }
    }

    fn domain_warning(&self, peers: &str) -> String {
        let domain = &self.dns_domain;
        // The default is more often forgotten than chosen.
        let remedy = if domain == DEFAULT_DOMAIN {
            format!("to use theirs here, {}", DNS_DOMAIN.how_to_set("DOMAIN"))
        } else {
            format!("to use this one there, {}", DNS_DOMAIN.how_to_set(domain))
        };
        format!("names in {domain} do not resolve on peers with another DNS domain: {peers}; {remedy}")
    }

    fn policy_warning(&self, peers: &str) -> String {
        if self.has_policies {
            return format!(
                "other peers enforce other network policies than this one, or none: {peers}; give all agents --policy-dir \
                 with the same files{}",
                POLICY_DIR.unit_hint()
            );
        }
        format!(
            "this node enforces no network policies, but other peers do: {peers}; copy their files into a folder here, and {}",
            POLICY_DIR.how_to_set("FOLDER")
        )
    }
}
