//! Notices when the source address with which traffic leaves an exit node changes. A partner's firewall may know only
//! the old one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weave_proto::Cidr;
use weave_proto::local::status::SourceChange;
use weave_proto::peer::exits::{ExitListing, ExitReport};

use crate::RouteList;

/// How long a change is shown, in seconds. So one at night is still there in the morning.
const CHANGE_LIFETIME: u64 = 24 * 3600;

/// The last source addresses of each exit node, by the network that they are for. Exit nodes are known by name, because
/// a replaced machine is the likeliest cause of a change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceHistory(BTreeMap<String, BTreeMap<Cidr, KnownSources>>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct KnownSources {
    addresses: BTreeSet<IpAddr>,
    /// The addresses before the last change, and its time.
    former: Option<(BTreeSet<IpAddr>, u64)>,
}

impl SourceHistory {
    /// Forgets the exit nodes that no route names.
    pub fn retain(&mut self, routes: &RouteList) {
        self.0.retain(|node, _| routes.iter().flat_map(|route| &route.via).any(|exit| exit.node == *node));
    }

    /// Notes the present listing of an exit node. `now` is in seconds since 1970.
    pub fn update(&mut self, node: &str, listing: &ExitListing, now: u64) {
        let mut listed: BTreeMap<Cidr, BTreeSet<IpAddr>> = BTreeMap::new();
        for uplink in listing.reports.iter().flat_map(|report| &report.uplinks) {
            listed.entry(uplink.network).or_default().extend(uplink.source);
        }
        let known = self.0.entry(node.to_owned()).or_default();
        // An uplink that is down may return with another address.
        let may_return = |network: &Cidr| {
            let is_named =
                |report: &ExitReport| report.network == Some(*network) || report.lost.contains(network);
            network.prefix() == 0 || listing.reports.iter().any(is_named)
        };
        known.retain(|network, _| listed.contains_key(network) || may_return(network));

        for (network, addresses) in listed {
            let known = known.entry(network).or_default();
            if known.addresses.is_empty() {
                known.addresses = addresses;
            } else if !addresses.is_subset(&known.addresses) {
                let last = std::mem::replace(&mut known.addresses, addresses);
                let original = known.former.take().map_or(last, |(original, _)| original);
                known.former = (!known.addresses.is_subset(&original)).then_some((original, now));
            }
        }
    }

    /// Forgets old changes. Returns whether there were any.
    pub fn expire(&mut self, now: u64) -> bool {
        let all = self.0.values_mut().flat_map(BTreeMap::values_mut);
        all.filter_map(|known| known.former.take_if(|(_, at)| now.abs_diff(*at) >= CHANGE_LIFETIME)).count()
            > 0
    }

    /// Returns the recent changes of the uplinks in an exit node's report.
    pub fn changes(&self, node: &str, report: &ExitReport) -> Vec<SourceChange> {
        let known = self.0.get(node).into_iter().flatten();
        let listed =
            known.filter(|(network, _)| report.uplinks.iter().any(|uplink| uplink.network == **network));
        let changes = listed.filter_map(|(&network, KnownSources { addresses, former })| {
            let (before, at) = former.as_ref()?;
            Some(SourceChange {
                network,
                before: before.iter().copied().collect(),
                after: addresses.iter().copied().collect(),
                at: *at,
            })
        });
        changes.collect()
    }
}

#[cfg(test)]
mod tests {
    use weave_proto::peer::exits::Uplink;

    use super::*;

    /// Lists these last bytes as the source addresses of a default route, and returns the change.
    fn list(history: &mut SourceHistory, sources: &[u8], now: u64) -> Option<String> {
        let uplinks = sources.iter().map(|&last| Uplink {
            network: Cidr::ALL_IPV4,
            device: "eth0".to_owned(),
            source: Some([192, 0, 2, last].into()),
            is_by_default_route: true,
        });
        let listing =
            ExitListing { reports: vec![ExitReport { uplinks: uplinks.collect(), ..ExitReport::default() }] };
        history.update("hub", &listing, now);
        history.expire(now);
        let change = history.changes("hub", &listing.reports[0]).pop()?;
        Some(format!("{:?} {:?} {}", change.before, change.after, change.at))
    }

    #[test]
    fn new_address_is_shown_for_a_day_or_until_the_old_one_returns() {
        let history = &mut SourceHistory::default();
        assert_eq!(list(history, &[1, 2], 0), None);
        assert_eq!(list(history, &[1], 10), None, "a partner knows both");
        assert_eq!(list(history, &[], 20), None);
        assert_eq!(list(history, &[3], 30).unwrap(), "[192.0.2.1, 192.0.2.2] [192.0.2.3] 30");
        assert_eq!(list(history, &[1], 40), None);
        assert_eq!(list(history, &[4], 50).unwrap(), "[192.0.2.1] [192.0.2.4] 50");
        assert!(list(history, &[4], 49 + CHANGE_LIFETIME).is_some());
        assert_eq!(list(history, &[4], 50 + CHANGE_LIFETIME), None);
    }
}
