//! The form in which a rule is serialised.
//!
//! Domain names have a field of their own. The form must stay, because saved policies have it, and because peers
//! compare their policies by a hash of this JSON.

use serde::{Deserialize, Serialize};

use super::{Action, Peer, PortMatch, Rule};
use crate::domain::DomainPattern;

/// A [`Rule`] whose domain names are apart from its other peers.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedRule {
    name: String,
    action: Action,
    /// An empty list matches nothing, whereas `None` matches everything.
    peers: Option<Vec<Peer>>,
    ports: Option<Vec<PortMatch>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    domains: Vec<DomainPattern>,
}

impl From<Rule> for SavedRule {
    fn from(rule: Rule) -> Self {
        let domains = rule.domains().cloned().collect();
        let Rule { name, action, mut peers, ports } = rule;
        if let Some(peers) = &mut peers {
            peers.retain(|peer| !matches!(peer, Peer::Domain(_)));
        }
        Self { name, action, peers, ports, domains }
    }
}

impl From<SavedRule> for Rule {
    fn from(SavedRule { name, action, mut peers, ports, domains }: SavedRule) -> Self {
        if let Some(peers) = &mut peers {
            peers.extend(domains.into_iter().map(Peer::Domain));
        }
        Self { name, action, peers, ports }
    }
}
